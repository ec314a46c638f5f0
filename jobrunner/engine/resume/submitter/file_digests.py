"""Digests of the files that a job depends on but does not ship, such as its installed packages.

Workers compare the version of every package. These digests cover the packages that change without a new version: small
ones, which are edited in place, and those installed from a directory or a repository.
"""

import contextlib
import importlib.util
import os
import re
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

import msgspec

from jobrunner.data.storage.client_cache import refresh
from jobrunner.engine.resume.records import digest

# A package within these limits is "small", and is hashed by content. _BYTES_MAX also applies to single files.
_FILES_MAX = 200
_BYTES_MAX = 4 << 20
_IMPORT = re.compile(rb"\n[ \t]*(?:import|from) +([A-Za-z_]\w*)(?=[.,;]| +(?:import|as)\b| *[#\r\n])")


class PackageDigest(msgspec.Struct, frozen=True):
    """Identifies the content of an installed package.

    `digest` is "" if the package is compared only by its version. For a small package, `imports` lists the packages
    that it imports.
    """

    digest: str = ""
    imports: tuple[str, ...] = ()


def file_digest(path: str) -> str:
    """Hash the content of a file, or the size and modification time of a large one. Return "" if it is unreadable."""
    with contextlib.suppress(OSError):
        refresh(path, with_size=True)
        status = os.stat(path)
        if status.st_size > _BYTES_MAX:
            return f"{status.st_size} {status.st_mtime_ns}"
        return digest(Path(path).read_bytes())
    return ""


def package_digest(name: str) -> PackageDigest:
    """Describe a top-level module or package, without importing it."""
    try:
        spec = importlib.util.find_spec(name)
        if spec is None:
            return PackageDigest()
        roots = list(spec.submodule_search_locations or ())
        if roots:
            files = list(islice(_files_under(roots), _FILES_MAX + 1))
        else:
            files = [spec.origin or ""]

        if len(files) > _FILES_MAX or sum(map(os.path.getsize, files)) > _BYTES_MAX:
            return PackageDigest(_recorded_digest(name, roots or files))
        contents = {path: Path(path).read_bytes() for path in sorted(files)}
    except ImportError, ValueError, OSError:
        # The module has no files, or they are in an archive.
        return PackageDigest()

    sources = (b"\n%b\n" % content for path, content in contents.items() if path.endswith(".py"))
    imports = {module.decode() for source in sources for module in _IMPORT.findall(source)}
    site = os.path.dirname((roots or files)[0])
    installed = (
        module
        for module in sorted(imports)
        if os.path.isdir(f"{site}/{module}") or os.path.isfile(f"{site}/{module}.py")
    )
    return PackageDigest(digest(*contents.values()), tuple(installed))


def _recorded_digest(name: str, roots: list[str]) -> str:
    """Hash the checksums that the installer recorded for a package, or return "" if it is from a package index."""
    entry = re.compile(rb"^%b[/.].*sha256=.*" % re.escape(name.encode()), re.MULTILINE)
    lines = []
    for root in roots:
        for origin in Path(root).parent.glob("*.dist-info/direct_url.json"):  # See PEP 610.
            lines += entry.findall(origin.with_name("RECORD").read_bytes())
    if not lines:
        return ""
    return digest(*sorted(lines))


def _files_under(roots: list[str]) -> Iterator[str]:
    for root in roots:
        for directory, children, names in os.walk(root):
            children[:] = [name for name in children if name != "__pycache__"]
            yield from (os.path.join(directory, name) for name in names)
