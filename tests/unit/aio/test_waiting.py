"""Waiting for events and conditions with a timeout."""

import asyncio

from cluster.aio.waiting import WatchedEvent, poll_until, wait_for_event, wait_until


async def test_timeout_is_a_result_and_not_an_error() -> None:
    assert not await wait_for_event(asyncio.Event(), 0)
    assert not await wait_until(lambda: False, asyncio.Event(), 0)
    assert not await poll_until(lambda: False, 0, 0)


async def test_wait_ends_when_the_event_is_set() -> None:
    event = asyncio.Event()
    asyncio.get_running_loop().call_soon(event.set)
    assert await wait_for_event(event, None)


async def test_condition_is_checked_again_after_each_change() -> None:
    changed, answers = asyncio.Event(), [True, False, False]

    def condition() -> bool:
        asyncio.get_running_loop().call_soon(changed.set)
        return answers.pop()

    assert await wait_until(condition, changed, 60)


async def test_condition_is_polled_until_it_holds() -> None:
    assert await poll_until([True, False, False].pop, 60, 0)


async def test_watcher_that_clears_its_event_does_not_clear_the_original() -> None:
    started = WatchedEvent()
    with started.watch() as changed:
        started.set()
        assert changed.is_set()
        changed.clear()
    assert started.is_set()
