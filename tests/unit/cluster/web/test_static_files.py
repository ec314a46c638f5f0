"""The web UI's static files: unmodified libraries, and compatibility with proxies and the security policy."""

import hashlib
import re
import runpy
import tomllib
from pathlib import Path

import pytest

from jobrunner.cluster.web.static_files import STATIC, bundle_files, read_static_files

OWN = sorted(path for path in STATIC.iterdir() if path.suffix in (".js", ".html", ".css"))


def test_vendored_libraries_are_unmodified() -> None:
    """Local changes would be lost at the next library update."""
    script = runpy.run_path(str(Path(__file__).parents[4] / ".ci/vendor_javascript.py"))
    listed = tomllib.loads(script["LIST"].read_text())
    assert {name: each["version"] for name, each in listed.items()} == {
        each.name: each.version for each in script["LIBRARIES"]
    }
    for library in script["LIBRARIES"]:
        hashes = {
            path: f"sha256:{hashlib.sha256((STATIC / library.name / path).read_bytes()).hexdigest()}"
            for path in library.files
        }
        assert hashes == listed[library.name]["files"]


@pytest.mark.parametrize("path", OWN, ids=lambda path: path.name)
def test_web_ui_uses_only_relative_urls(path) -> None:  # type: ignore[no-untyped-def]
    """Absolute paths break behind a proxy's path prefix, and external hosts are unreachable offline."""
    text = path.read_text()
    assert not re.search(r"""(src|href|from|import|url\(|fetch\(|EventSource\()\s*=?\s*["'`](/|https?:)""", text)
    assert not re.search(r"innerHTML|outerHTML|insertAdjacentHTML|unsafeHTML|\beval\b|new Function", text)


def test_bundle_has_all_modules() -> None:
    joined = bundle_files()["page.js"]
    assert not re.search(r"""\b(import|export)\s*["'{]""", joined)
    lines = {line for path in OWN if path.suffix == ".js" for line in path.read_text().splitlines()}
    assert {line for line in lines if not re.match("(im|ex)port ", line)} <= set(joined.splitlines())


def test_scripts_are_cached_indefinitely_but_index_is_not() -> None:
    """The index references scripts by hash, so browsers cannot mix versions after an upgrade."""
    files = read_static_files()
    named = re.findall(r'(?:src|href)="([^"]+)"', files["/"].data.decode())
    assert {files[f"/{name}"].headers["Cache-Control"] for name in named} == {"max-age=31536000, immutable"}
    assert files["/"].headers["Cache-Control"] == "no-cache"
