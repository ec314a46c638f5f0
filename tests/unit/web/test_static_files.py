"""The files of the pages: libraries as npm has them, and nothing that a proxy or the security policy would stop."""

import hashlib
import re
import tomllib

import pytest

from jobrunner.web.static_files import STATIC, join_files, read_static_files
from jobrunner.web.vendor import LIBRARIES, LIST

OWN = sorted(path for path in STATIC.iterdir() if path.suffix in (".js", ".html", ".css"))


def test_each_library_is_as_npm_has_it() -> None:
    """Somebody who changes a library here would lose the change with its next version."""
    listed = tomllib.loads(LIST.read_text())
    assert {name: each["version"] for name, each in listed.items()} == {each.name: each.version for each in LIBRARIES}
    for library in LIBRARIES:
        hashes = {
            path: f"sha256:{hashlib.sha256((STATIC / library.name / path).read_bytes()).hexdigest()}"
            for path in library.files
        }
        assert hashes == listed[library.name]["files"]


@pytest.mark.parametrize("path", OWN, ids=lambda path: path.name)
def test_a_page_works_below_any_path_and_without_network(path) -> None:  # type: ignore[no-untyped-def]
    """An address that begins with a slash leaves the path of a proxy. Without network, no other host can be reached."""
    text = path.read_text()
    assert not re.search(r"""(src|href|from|import|url\(|fetch\(|EventSource\()\s*=?\s*["'`](/|https?:)""", text)
    assert not re.search(r"innerHTML|outerHTML|insertAdjacentHTML|unsafeHTML|\beval\b|new Function", text)
    assert len(text.splitlines()) <= 500, "split it"


def test_all_modules_are_joined_and_none_could_end_the_element_of_a_report() -> None:
    joined = join_files()["page.js"]
    assert not re.search(r"""\b(import|export)\s*["'{]""", joined)
    assert not re.search("</script|</style|<!--", "".join(join_files().values()))
    lines = {line for path in OWN if path.suffix == ".js" for line in path.read_text().splitlines()}
    assert {line for line in lines if not re.match("(im|ex)port ", line)} <= set(joined.splitlines())


def test_browsers_keep_scripts_for_ever_but_never_the_page() -> None:
    """The page names them by a hash. After an upgrade, no browser may mix scripts of two versions."""
    files = read_static_files()
    named = re.findall(r'(?:src|href)="([^"]+)"', files["/"].data.decode())
    assert {files[f"/{name}"].headers["Cache-Control"] for name in named} == {"max-age=31536000, immutable"}
    assert files["/"].headers["Cache-Control"] == "no-cache"
