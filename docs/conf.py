"""Sphinx configuration of the manual. Run `make docs` to build it."""

from cluster.model.version import VERSION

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
