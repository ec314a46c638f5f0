"""Finds the installed distributions and their versions, from the names of their metadata directories.

`importlib.metadata.packages_distributions` would add up to a second to every submission.
"""

import contextlib
import os
import re
import sys
from collections.abc import Collection, Iterable, Iterator
from functools import cache, lru_cache
from itertools import accumulate
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from jobrunner.support.extras import DEPENDENCIES

if TYPE_CHECKING:
    from packaging.requirements import Requirement

_METADATA = re.compile(r"([^-]+)-([^-]+).*\.(?:dist|egg)-info")

# Installing a package creates a file or directory with such a name.
_PACKAGE_SUFFIXES = ("-info", ".pth", ".egg-link")

Installation = list[tuple[str, dict[str, int] | None]]  # The installation times for each entry of `sys.path`.


class Distribution(NamedTuple):
    version: str
    metadata: str  # The path of its `.dist-info`.

    def read(self, name: str) -> str:
        with contextlib.suppress(OSError):
            return Path(self.metadata, name).read_text("utf-8", errors="replace")
        return ""


def normalized(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def installed_distributions() -> dict[str, Distribution]:
    """Return the first distribution of each name on sys.path."""
    installed: dict[str, Distribution] = {}
    for directory in reversed(sys.path):
        with contextlib.suppress(OSError):
            entries = "/".join(entry for entry in os.listdir(directory or ".") if entry.endswith("-info"))
            installed |= _distributions_in(directory, entries)
    return installed


@lru_cache(maxsize=64)
def _distributions_in(directory: str, entries: str) -> dict[str, Distribution]:
    """Parse the names of metadata directories, which are separated by slashes. Each job does this several times."""
    found: dict[str, Distribution] = {}
    for match in filter(None, map(_METADATA.fullmatch, sorted(entries.split("/")))):
        found.setdefault(normalized(match[1]), Distribution(match[2], os.path.join(directory, match[0])))
    return found


def read_installation() -> Installation:
    """Return a value that changes whenever a package on sys.path is installed, reinstalled or removed."""
    return [(entry, _installation_times(entry or ".")) for entry in map(str, sys.path)]


def _installation_times(path: str) -> dict[str, int] | None:
    """Return when each package was installed. The directory's mtime is not used, since job outputs change it too."""
    try:
        if os.path.isfile(path):
            return {path: os.stat(path).st_ctime_ns}
        names = [name for name in os.listdir(path) if name.endswith(_PACKAGE_SUFFIXES)]
        return {name: os.lstat(os.path.join(path, name)).st_ctime_ns for name in names}
    except OSError:
        return None


def versions_of(modules: Iterable[str]) -> dict[str, str]:
    """Return the versions of the distributions that provide these modules."""
    ignored = {*sys.stdlib_module_names, "jobrunner"}
    modules = [module for module in modules if module.partition(".")[0] not in ignored]
    installed = installed_distributions() if modules else {}
    names = set()
    for module in modules:
        prefixes = list(accumulate(module.split("."), "{}.{}".format))
        same_name = installed.keys() & map(normalized, prefixes)
        names |= same_name or {
            name for name, package in installed.items() if _modules_of(package, prefixes[0]) & {*prefixes}
        }
    return {name: installed[name].version for name in sorted(names)}


@cache
def _modules_of(distribution: Distribution, top_level: str) -> set[str]:
    """Return a distribution's modules under `top_level`, which may be a shared namespace such as `google`."""
    paths = re.findall(rf"\n({re.escape(top_level)}(?:/\w+)*)\.(?:py|[\w.-]*so),", "\n" + distribution.read("RECORD"))
    if distribution.metadata.endswith(".egg-info"):
        paths = distribution.read("top_level.txt").split()
    return {path.removesuffix("/__init__").replace("/", ".") for path in paths}


def jobrunner_requirements(others: Iterable[str] = (), *, replaced: Collection[str] = ()) -> Iterator["Requirement"]:
    """Yield jobrunner's requirements, `others`, and recursively the dependencies of all but `replaced`."""
    from importlib.metadata import PackageNotFoundError, requires

    from packaging.requirements import Requirement

    seen = set(replaced)
    lines = [*DEPENDENCIES, *others]
    # The loop appends dependencies to `lines`.
    for line in lines:
        requirement = Requirement(line)
        requirement.name = normalized(requirement.name)
        if requirement.marker and not requirement.marker.evaluate({"extra": ""}):
            continue
        yield requirement
        if requirement.name not in seen:
            seen.add(requirement.name)
            with contextlib.suppress(PackageNotFoundError):
                lines += requires(requirement.name) or ()
