"""The registry of output committers: the built-in ones, and those that installed packages declare as entry points.

    [project.entry-points."jobrunner.committers"]
    ledger = "my_package.commit:LedgerCommitter"

Plans and manifests refer to a committer by its name here. A plugin cannot replace a built-in committer.
"""

import logging
from functools import cache
from typing import TYPE_CHECKING

from jobrunner.commit.committer import (
    DirectoryCommitter,
    ManifestCommitter,
    ObjectStoreCommitter,
    OutputCommitter,
    RenameCommitter,
)
from jobrunner.errors import SpecError
from jobrunner.spec.plan_values import CommitPlan
from jobrunner.storage.urls import refuse_password

if TYPE_CHECKING:
    from importlib.metadata import EntryPoint

logger = logging.getLogger(__name__)

ENTRY_POINT_GROUP = "jobrunner.committers"
# The default for a URL is the first committer that supports it.
BUILT_IN: dict[str, type[OutputCommitter]] = {
    "directory": DirectoryCommitter,
    "rename": RenameCommitter,
    "multipart": ObjectStoreCommitter,
    "move": ObjectStoreCommitter,
    "manifest": ManifestCommitter,
}
TABLE = "table"  # For Delta and Iceberg. The output format selects it, and it is imported on demand.


def committer_names() -> list[str]:
    """Return the names of all registered committers, without importing any."""
    return [*BUILT_IN, *_plugins()]


def committer_named(name: str) -> type[OutputCommitter]:
    """Return a registered committer. Raises SpecError if it is not installed or cannot be loaded."""
    if name in BUILT_IN:
        return BUILT_IN[name]
    if name == TABLE:
        from jobrunner.commit.table.committer import TableCommitter

        return TableCommitter
    if name not in _plugins():
        allowed = ", ".join(committer_names())
        raise SpecError(
            f"output.commit: found {name!r}, allowed: auto or a committer installed on this host: {allowed}"
        )
    point, *others = _plugins()[name].values()
    if others:
        raise SpecError(f"committer {name!r} is registered twice: as {point.value} and as {others[0].value}")
    try:
        loaded = point.load()
    except Exception as error:  # Importing a plugin can raise anything.
        raise SpecError(f"committer {name!r}: cannot load {point.value}: {type(error).__name__}: {error}") from error
    if not (isinstance(loaded, type) and issubclass(loaded, OutputCommitter)):
        raise SpecError(f"committer {name!r}: {point.value} is not a subclass of OutputCommitter")
    return loaded


def choose_committer(url: str, preferred: str = "auto") -> type[OutputCommitter]:
    """Return the committer for a new output: `preferred` if it supports the URL, and otherwise the default.

    `preferred` is the setting `output.commit`, which may apply to all outputs of a cluster. A caller that requires a
    particular committer uses `committer_named` instead. Raises SpecError.
    """
    if preferred == "auto":
        candidates = []
    else:
        candidates = [committer_named(preferred)]
    return next(committer for committer in (*candidates, *BUILT_IN.values()) if committer.supports(url))


def committer_for(plan: CommitPlan) -> OutputCommitter:
    """Return the committer of a planned job. Raises SpecError or OSError if it or its store cannot be opened."""
    return committer_named(plan.output.commit)(plan)


def committer_at(url: str) -> type[OutputCommitter]:
    """Return the committer that maintains the existing files at `url`. Raises SpecError or OSError."""
    refuse_password(url, "OUTPUT")
    for name in _plugins():
        try:
            committer = committer_named(name)
        except SpecError as error:  # A broken plugin must not block the maintenance of other outputs.
            logger.warning("%s", error)
            continue
        if committer.supports(url) and committer.recognizes(url):
            return committer
    if committer_named(TABLE).recognizes(url):
        return committer_named(TABLE)
    return choose_committer(url)


@cache
def _plugins() -> "dict[str, dict[str, EntryPoint]]":
    """Return the entry points by name and then by target."""
    from importlib.metadata import entry_points  # Slow, and not needed to run a job with a built-in committer.

    plugins: dict[str, dict[str, EntryPoint]] = {}
    for point in sorted(entry_points(group=ENTRY_POINT_GROUP), key=lambda point: (point.name, point.value)):
        if point.name not in (*BUILT_IN, TABLE):
            plugins.setdefault(point.name, {})[point.value] = point
    return plugins
