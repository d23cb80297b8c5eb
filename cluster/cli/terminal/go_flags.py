"""Accepts boolean options with a value, such as `--detach=false`, as the Docker CLI does."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import islice

import click

from cluster.cli.terminal.values import boolean


class GoFlagsCommand(click.Command):
    """A command whose boolean options also accept `=true` and `=false`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Replace the values of boolean options, and parse the result."""
        options = (it for it in self.get_params(ctx) if isinstance(it, click.Option))
        by_flag = {flag: option for option in options for flag in option.opts}
        return super().parse_args(ctx, list(self._rewrite(iter(args), by_flag)))

    def _rewrite(self, words: Iterator[str], options: Mapping[str, click.Option]) -> Iterator[str]:
        """Yield the words, leaving option values and the task's own arguments unchanged."""
        for word in words:
            flag, has_value, value = word.partition("=")
            option = options.get(flag)
            if option is not None and option.is_flag and has_value:
                yield from [flag] if boolean(value) else option.secondary_opts[:1]
                continue
            yield word
            if word == "--" or not (word.startswith("-") or self.allow_interspersed_args):
                yield from words
            elif option is not None and not option.is_flag and not has_value:
                yield from islice(words, 1)
