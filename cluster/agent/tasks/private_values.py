"""Removes a task's private values from the output of its checks (pure).

The output of a failed health check becomes the task's error, which deployments print and the daemon
logs. A client such as `psql` or `curl` may repeat its password or URL there.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable

from cluster.model.service import TaskSpec

LENGTH_MIN = 6
"""A shorter value, such as a port or `true`, would also match unrelated parts of a message."""
MASK = "***"
_WORD = re.compile(r"""[^\s'"=;,()]+""")
_PASSWORD_IN_URL = re.compile(r"://[^:/@\s]*+:([^@\s]++)@")


def private_values(spec: TaskSpec, check: Iterable[str]) -> set[str]:
    """Return the values of a task's variables, and the arguments of its command and of `check`.

    An argument that is a plain lowercase word is left out, because messages consist of such words.
    """
    _, *arguments = _WORD.findall(" ".join(check)) or [""]
    arguments += _WORD.findall(" ".join((*spec.entry_point, *spec.command)))
    values = {it for it in arguments if not (it.isalpha() and it.islower())}
    values.update(value for _, value in spec.environment)
    values.update(_PASSWORD_IN_URL.findall(" ".join(values)))
    return {it for it in values if len(it) >= LENGTH_MIN}


def masked(text: str, values: Collection[str]) -> str:
    """Replace each of the `values` in a text, unless it is only a part of a longer word."""
    for value in sorted((it for it in values if it in text), key=len, reverse=True):
        text = re.sub(rf"(?<![^\W_]){re.escape(value)}(?![^\W_])", MASK, text)
    return text
