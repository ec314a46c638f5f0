"""A developer tool that vendors the web UI's JavaScript libraries from npm: `python -m jobrunner.web.vendor`.

The files are unmodified. VENDOR.toml records their versions, licences and hashes, and a test verifies them. To update a
library, change its version here and run this module.
"""

import hashlib
import subprocess
import tarfile
import tempfile
from pathlib import Path

import msgspec

from jobrunner.web.static_files import STATIC

LIST = STATIC / "VENDOR.toml"


class Library(msgspec.Struct, frozen=True):
    """An npm package. `files` are paths within the package; the last one is the licence text."""

    name: str
    version: str
    license: str
    files: tuple[str, ...]


LIBRARIES = (
    Library(
        "lit-html",
        "3.3.3",
        "BSD-3-Clause",
        ("lit-html.js", "directive.js", "directive-helpers.js", "directives/repeat.js", "LICENSE"),
    ),
    Library("uplot", "1.6.32", "MIT", ("dist/uPlot.iife.min.js", "dist/uPlot.min.css", "LICENSE")),
)


def fetch() -> None:
    """Download the libraries from npm into `static`, and write VENDOR.toml."""
    lines = ["# Made by `python -m jobrunner.web.vendor`. Each file is as npm has it."]
    for library in LIBRARIES:
        lines += ["", f'["{library.name}"]', f'version = "{library.version}"', f'license = "{library.license}"']
        for path, data in _download(library).items():
            target = STATIC / library.name / path
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_bytes(data)
            lines.append(f'files."{path}" = "sha256:{hashlib.sha256(data).hexdigest()}"')
    LIST.write_text("\n".join(lines) + "\n")


def _download(library: Library) -> dict[str, bytes]:
    with tempfile.TemporaryDirectory() as scratch:
        package = f"{library.name}@{library.version}"
        subprocess.run(["npm", "pack", "--silent", package], cwd=scratch, check=True, stdout=subprocess.DEVNULL)
        with tarfile.open(next(Path(scratch).glob("*.tgz"))) as archive:
            found = {path: archive.extractfile(f"package/{path}") for path in library.files}
            return {path: file.read() for path, file in found.items() if file is not None}


if __name__ == "__main__":
    fetch()
