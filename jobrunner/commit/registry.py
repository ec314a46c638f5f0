"""The output committers by name, and the choice of one for an output. Plans and manifests record these names."""

from jobrunner.commit.committer import OutputCommitter
from jobrunner.commit.directory.committer import DirectoryCommitter, RenameCommitter
from jobrunner.commit.object_store.committer import ManifestCommitter, ObjectStoreCommitter
from jobrunner.data.storage.urls import refuse_password
from jobrunner.support.errors import SpecError
from jobrunner.support.spec.plan_values import CommitPlan

# The default for a URL is the first committer that supports it.
BUILT_IN: dict[str, type[OutputCommitter]] = {
    "directory": DirectoryCommitter,
    "rename": RenameCommitter,
    "multipart": ObjectStoreCommitter,
    "move": ObjectStoreCommitter,
    "manifest": ManifestCommitter,
}
TABLE = "table"  # For Delta and Iceberg. The output format selects it, and it is imported on demand.
DATABASE = "database"  # The same for PostgreSQL and SQLite.


def committer_named(name: str) -> type[OutputCommitter]:
    """Return the committer with this name. Raises SpecError if there is none."""
    if name in BUILT_IN:
        return BUILT_IN[name]
    if name == TABLE:
        from jobrunner.commit.lakehouse.committer import LakehouseCommitter

        return LakehouseCommitter
    if name == DATABASE:
        from jobrunner.commit.database.committer import DatabaseCommitter

        return DatabaseCommitter
    raise SpecError(f"output.commit: found {name!r}, allowed: auto, {', '.join(BUILT_IN)}")


def choose_committer(url: str, preferred: str = "auto") -> type[OutputCommitter]:
    """Return the committer for a new output: `preferred` if it supports the URL, and otherwise the default.

    `preferred` is the setting `output.commit`, which may apply to all outputs of a cluster. A caller that requires a
    particular committer uses `committer_named` instead. Raises SpecError.
    """
    if preferred != "auto" and committer_named(preferred).supports(url):
        return committer_named(preferred)
    return next(committer for committer in BUILT_IN.values() if committer.supports(url))


def committer_for(plan: CommitPlan) -> OutputCommitter:
    """Return the committer of a planned job. Raises SpecError or OSError if its store cannot be opened."""
    return committer_named(plan.output.commit)(plan)


def committer_at(url: str) -> type[OutputCommitter]:
    """Return the committer that maintains the existing files at `url`. Raises SpecError or OSError."""
    from jobrunner.data.formats.database.address import is_database_url

    refuse_password(url, "OUTPUT")
    if is_database_url(url):
        return committer_named(DATABASE)
    if committer_named(TABLE).recognizes(url):
        return committer_named(TABLE)
    return choose_committer(url)
