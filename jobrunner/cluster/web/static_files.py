"""The web UI's static files, by URL path.

    modules in static/ ──► page.js ─┐
    styles ──────────────► page.css ┼► content hash in the path
    uPlot ───────────────► plot.js ─┘

Fetching many small modules is slow, so they are bundled on the first request. The hash lets browsers cache the files
indefinitely without mixing versions.
"""

import hashlib
import posixpath
import re
from pathlib import Path

import msgspec

STATIC = Path(__file__).with_name("static")
_MEDIA_TYPES = {".js": "text/javascript", ".css": "text/css", ".svg": "image/svg+xml"}
_IMMUTABLE = "max-age=31536000, immutable"
_NO_CACHE = "no-cache"
_IMPORT = re.compile(r'\bimport\s*(?:(\{[^}]*\}|\* as \w+)\s*from\s*)?"(\.[^"]+)";?')
_EXPORTS = re.compile(r"\bexport\s*\{([^}]*)\};?")
_EXPORT = re.compile(r"^export (?=(?:async )?(?:const|function|class) (\w+))", re.MULTILINE)


class StaticFile(msgspec.Struct, frozen=True):
    data: bytes
    headers: dict[str, str]


def read_static_files() -> dict[str, StaticFile]:
    """Return all servable files by URL path. No other file is ever served."""
    page = (STATIC / "index.html").read_text()
    files = {}
    for name, text in bundle_files().items():
        data = text.encode()
        media_type = _MEDIA_TYPES[Path(name).suffix]
        path = f"static/{hashlib.sha256(data).hexdigest()[:16]}/{name}"
        page = page.replace(f'"static/{name}"', f'"{path}"')
        files[f"/{path}"] = StaticFile(
            data, {"Content-Type": f"{media_type}; charset=utf-8", "Cache-Control": _IMMUTABLE}
        )
    files["/"] = StaticFile(page.encode(), {"Content-Type": "text/html; charset=utf-8", "Cache-Control": _NO_CACHE})
    return files


def bundle_files() -> dict[str, str]:
    """Return the contents of the files referenced by index.html."""
    plot = STATIC / "uplot/dist"
    return {
        "page.js": bundle_modules("app.js"),
        "plot.js": (plot / "uPlot.iife.min.js").read_text(),
        "page.css": (plot / "uPlot.min.css").read_text() + (STATIC / "style.css").read_text(),
        "icon.svg": (STATIC / "icon.svg").read_text(),
    }


def bundle_modules(name: str) -> str:
    """Bundle a module and its imports into one script.

    Each module becomes a constant, such as `$app_js`, that holds its exports. Circular imports are not supported.
    """
    bundle: dict[str, str] = {}
    _add_module(name, bundle)
    return "\n".join(bundle.values())


def _add_module(name: str, bundle: dict[str, str]) -> None:
    """Add a module to `bundle`, after its dependencies."""
    exports: dict[str, str] = {}

    def replace_import(match: re.Match[str]) -> str:
        names, path = match.groups()
        dependency = posixpath.normpath(posixpath.join(posixpath.dirname(name), path))
        if dependency not in bundle:
            _add_module(dependency, bundle)
        bindings = (names or "").removeprefix("* as ").replace(" as ", ": ")
        if not bindings:
            return ""
        return f"const {bindings} = {_variable(dependency)};"

    def record_export_list(match: re.Match[str]) -> str:
        for specifier in match[1].split(","):
            local, _, exported = specifier.strip().partition(" as ")
            exports[exported or local] = local
        return ""

    def record_export(match: re.Match[str]) -> str:
        exports[match[1]] = match[1]
        return ""

    text = _IMPORT.sub(replace_import, (STATIC / name).read_text())
    text = _EXPORT.sub(record_export, _EXPORTS.sub(record_export_list, text))
    fields = ", ".join(f"{exported}: {local}" for exported, local in exports.items())
    bundle[name] = f"const {_variable(name)} = (() => {{\n{text}\nreturn {{ {fields} }};\n}})();"


def _variable(name: str) -> str:
    return "$" + re.sub(r"\W", "_", name)
