"""Reads batches of log lines one line at a time."""


async def each_line(batches):
    async for lines in batches:
        assert lines
        for line in lines:
            yield line
