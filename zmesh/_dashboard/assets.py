"""Loads the static files, and builds the HTML document that either links to them or embeds them.

The JavaScript modules import each other by names such as `zmesh/now`. An import map resolves these names to URLs on the
server, or to `data:` URLs in a report. Both therefore run the same files, without a build step.
"""

import base64
import gzip
import hashlib
import json
import pathlib
from dataclasses import dataclass
from typing import Any

_FOLDER = pathlib.Path(__file__).with_name("static")
_TYPES = {
    ".css": "text/css; charset=utf-8",
    ".mjs": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
    ".woff2": "font/woff2",
    ".LICENSE": "text/plain; charset=utf-8",
}
_VENDORED = {"preact": "vendor/preact.mjs", "preact/hooks": "vendor/hooks.mjs", "htm": "vendor/htm.mjs"}


@dataclass(frozen=True)
class Asset:
    """One static file."""

    content: bytes
    kind: str
    tag: str  # the ETag
    packed: bytes = b""  # gzip-compressed content; empty for formats that are already compressed

    def address(self) -> str:
        """Return the file as a `data:` URL."""
        return f"data:{self.kind.replace(' ', '')};base64,{base64.b64encode(self.content).decode()}"


def load() -> dict[str, Asset]:
    """Return {path relative to static/: file}. The server serves only these files."""
    by_path = {}
    for path in sorted(_FOLDER.glob("**/*")):
        if path.suffix in _TYPES:
            content = path.read_bytes()
            tag = hashlib.sha256(content).hexdigest()[:16]
            packed = gzip.compress(content) if path.suffix != ".woff2" else b""
            by_path[path.relative_to(_FOLDER).as_posix()] = Asset(content, _TYPES[path.suffix], tag, packed)
    return by_path


def _modules(files: dict[str, Asset]) -> dict[str, str]:
    """Return {name that modules import: path}."""
    own = {f"zmesh/{path.removesuffix('.mjs')}": path for path in files if path.endswith(".mjs") and "/" not in path}
    return _VENDORED | own


def _hash(text: str) -> str:
    return f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"


def _filled(**parts: str) -> str:
    text = (_FOLDER / "index.html").read_text()
    for name, part in parts.items():
        head, mark, tail = text.partition(f"{{{name}}}")
        assert mark, f"index.html has no placeholder for {name}"
        text = head + part + tail
    return text


def served_page(files: dict[str, Asset]) -> tuple[bytes, str]:
    """Return the page that the server serves, and its Content-Security-Policy."""
    urls = {name: f"./static/{path}" for name, path in _modules(files).items()}
    modules = json.dumps({"imports": urls})
    early = "".join(f'<link rel="modulepreload" href="{url}">\n' for url in urls.values())
    page = _filled(
        policy="",
        icon="static/icon.svg",
        style='<link rel="stylesheet" href="static/style.css">',
        modules=modules,
        data=early,  # otherwise the browser discovers most modules only after loading others
        app="static/app.mjs",
    )
    rules = f"default-src 'self'; script-src 'self' {_hash(modules)}; base-uri 'none'; form-action 'none'"
    return page.encode(), f"{rules}; frame-ancestors 'none'; object-src 'none'"


def standalone_page(responses: dict[str, Any]) -> str:
    """Return the page as one self-contained file with the given API responses embedded.

    Args:
        responses: {path relative to api/v1/: response}, plus the "report" and "details" entries that ask.mjs reads.
    """
    files = load()
    modules = json.dumps({"imports": {name: files[path].address() for name, path in _modules(files).items()}})
    style = files["style.css"].content.decode()
    for path, file in files.items():
        style = style.replace(f'url("{path}")', f'url("{file.address()}")')
    # In a script element only `<` can end the text or begin a comment.
    data = json.dumps(responses, separators=(",", ":")).replace("<", "\\u003c")
    rules = f"default-src 'none'; script-src data: {_hash(modules)}; style-src {_hash(style)}; font-src data:"
    return _filled(
        policy=f'<meta http-equiv="Content-Security-Policy" content="{rules}; img-src data:; base-uri \'none\'">\n',
        icon=files["icon.svg"].address(),
        style=f"<style>{style}</style>",
        modules=modules,
        data=f'<script type="application/json" id="data">{data}</script>\n',
        app=files["app.mjs"].address(),
    )
