"""Generates the reference pages that are derived from the code. Run it with `make reference`.

The pages are committed so that they can be read on GitHub. Their content must not depend on the
user, the host, the terminal or the Python version. `tests/unit/test_reference.py` fails if a page
is out of date, and checks the support matrices against the behavior of the code.

Modules:

Modules:
    cli: Generates the command-line reference from the click commands.
    compose: Generates the Compose support matrix from the Compose schema and
        `cluster.compose.ignored`.
    configuration: Generates the configuration reference from the options of `hivewire daemon`.
    engine_api: Generates the Engine API support matrix from Docker's endpoint list and the route
        table.
    labels: Generates the label reference from `cluster.model.labels.LABELS`.
    markdown: Formats text as Markdown that renders the same on GitHub and in Sphinx.
    metrics: Generates the metrics reference from the metric catalog.
    pages: Lists the generated pages, and assembles each one from its blocks.
"""
