"""Writes the generated pages to `docs/reference`."""

from docs.generate.pages import PAGES, page_path, render_page

for name in PAGES:
    page_path(name).write_text(render_page(name), encoding="utf-8")
