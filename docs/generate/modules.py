"""Generates the module index from the first line of each module's docstring.

Unlike the reference pages, the index is not committed: Sphinx appends it to `docs/architecture.md`.
"""

import ast
from collections.abc import Iterator
from pathlib import Path

from docs.generate.markdown import escape, table

_CHECKOUT = Path(__file__).parents[2]
_ROOT_PACKAGES = ("cluster", "dataplane", "gossip")


def blocks() -> Iterator[str]:
    """Yield a heading, a summary and a table of modules for each package."""
    inits = (init for root in _ROOT_PACKAGES for init in (_CHECKOUT / root).rglob("__init__.py"))
    for package in sorted(init.parent for init in inits if "node_modules" not in init.parts):
        yield f"### `{'.'.join(package.relative_to(_CHECKOUT).parts)}`"
        yield _summary(package / "__init__.py")
        if modules := sorted(package.glob("[!_]*.py")):
            yield table(("Module", "Purpose"), ((f"`{m.stem}`", _summary(m)) for m in modules))


def _summary(module: Path) -> str:
    docstring = ast.get_docstring(ast.parse(module.read_text(encoding="utf-8"))) or ""
    return escape(docstring.partition("\n")[0])
