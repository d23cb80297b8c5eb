"""Sphinx configuration of the manual. Run `make docs` to build it."""

import sys
from pathlib import Path

from sphinx.application import Sphinx

from cluster.model.version import VERSION

sys.path.insert(0, str(Path(__file__).parents[1]))
from docs.generate import modules

project = "hivewire"
release = VERSION
html_show_copyright = False

extensions = ["myst_parser", "sphinx.ext.graphviz"]
exclude_patterns = ["_build"]
myst_heading_anchors = 4
myst_fence_as_directive = ["graphviz"]
graphviz_output_format = "svg"

html_theme = "furo"
html_title = f"hivewire {VERSION}"


def _append_module_index(_app: Sphinx, page: str, source: list[str]) -> None:
    if page == "architecture":
        source[0] = "\n\n".join((source[0], *modules.blocks()))


def setup(app: Sphinx) -> None:
    """Register the generator of the module index."""
    app.connect("source-read", _append_module_index)
