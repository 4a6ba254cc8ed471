"""Sphinx configuration. Build the site with `python -m sphinx -c docs . build/site`.

The site uses the repository's Markdown pages, so their links must work in both places. docs/index.md sets their order,
and docs/reference/api.md lists the names whose docstrings are shown.
"""

import re
from typing import Any

from zmesh import __version__

project = "zmesh"
release = __version__
root_doc = "docs/index"
include_patterns = ["docs/**.md", "CONTRIBUTING.md"]
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon"]

smartquotes = False  # they would turn the hyphens of `--host` into a dash
default_role = "code"  # docstrings mark code with single backticks, as Markdown does
myst_heading_anchors = 4  # `page.md#a-heading`, as in the repository
autodoc_typehints = "none"  # the signatures have them
autodoc_default_options = {"members": True, "member-order": "bysource"}
autodoc_mock_imports = ["keras", "lightgbm", "lightning", "torch", "transformers", "xgboost"]
napoleon_use_ivar = True

html_theme = "furo"
html_title = "zmesh"
html_static_path = ["site/site.css", "site/diagrams.css"]
html_css_files = ["site.css"]
html_extra_path = ["site/index.html"]
html_use_index = False
html_copy_source = False
html_show_copyright = False


def link_guides(_app: object, _what: str, _name: str, _value: object, _options: object, lines: list[str]) -> None:
    """Turn paths such as docs/operations/jobs.md in a docstring into links."""
    lines[:] = [re.sub(r"`?\b(docs/[\w/-]+)\.md\b`?", r":doc:`/\1`", line) for line in lines]


def style_diagrams(app: Any, page: str, *_: object) -> None:
    """Add a stylesheet to the design pages, whose text blocks are diagrams."""
    if page.startswith("docs/internals/"):
        app.add_css_file("diagrams.css")


def setup(app: Any) -> None:
    """Register the hooks. Sphinx calls this function."""
    app.connect("autodoc-process-docstring", link_guides)
    app.connect("html-page-context", style_diagrams)
