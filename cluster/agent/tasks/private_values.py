"""Removes a task's private values from the output of its checks (pure).

The output of a failed health check becomes the task's error, which deployments print and the daemon
logs. A client such as `psql` or `curl` may repeat its password or URL there.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping

from cluster.model.assignment import FileContent
from cluster.model.ids import FileId
from cluster.model.service import TaskSpec

LENGTH_MIN = 6
"""A shorter value, such as a port or `true`, would also match unrelated parts of a message."""
MASK = "***"
_WORD = re.compile(r"""[^\s'"=;,()]+""")
_PASSWORD_IN_URL = re.compile(r"://[^:/@\s]*+:([^@\s]++)@")


def private_values(
    spec: TaskSpec, check: Iterable[str], contents: Mapping[FileId, FileContent]
) -> set[str]:
    """Return a task's variables and secrets, and the arguments of its command and of `check`.

    A secret may have several values, so its words count too. An argument or such a word is left
    out if it has only lowercase letters, because messages consist of such words.
    """
    files = (contents[it.id] for it in spec.secrets if it.id in contents)
    secrets = [it.data.decode(errors="replace").strip() for it in files]
    _, *arguments = _WORD.findall(" ".join(check)) or [""]
    arguments += _WORD.findall(" ".join((*spec.entry_point, *spec.command, *secrets)))
    values = {it for it in arguments if not (it.isalpha() and it.islower())}
    values.update(value for _, value in spec.environment)
    values.update(secrets)
    values.update(_PASSWORD_IN_URL.findall(" ".join(values)))
    return {it for it in values if len(it) >= LENGTH_MIN}


def masked(text: str, values: Collection[str]) -> str:
    """Replace each of the `values` in a text, unless it is only a part of a longer word.

    The password of a URL is always replaced, because it may come from any file of the task.
    """
    for value in sorted((it for it in values if it in text), key=len, reverse=True):
        text = re.sub(rf"(?<![^\W_]){re.escape(value)}(?![^\W_])", MASK, text)
    return _PASSWORD_IN_URL.sub(lambda it: it[0].removesuffix(f"{it[1]}@") + f"{MASK}@", text)
