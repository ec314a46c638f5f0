"""The output committers by name, and the choice of one for an output. Plans and manifests record these names."""

from importlib import import_module

from jobrunner.commit.committer import OutputCommitter
from jobrunner.commit.directory.committer import DirectoryCommitter
from jobrunner.data.formats.outputs import DatabaseFormat, TransactionalFormat
from jobrunner.data.storage.urls import is_database_url, is_local, refuse_password
from jobrunner.support.errors import SpecError
from jobrunner.support.spec.plan_values import CommitPlan

# A URL's default is the first that supports it.
BUILT_IN = ("directory", "rename", "multipart", "move", "manifest")

# For table formats, such as Delta.
TABLE = "table"

# For PostgreSQL and SQLite.
DATABASE = "database"

# The module and class of each committer that is imported on demand. Local outputs need none of them.
_ON_DEMAND = {
    "rename": ("jobrunner.commit.directory.hdfs_committer", "RenameCommitter"),  # For HDFS.
    "multipart": ("jobrunner.commit.object_store.committer", "ObjectStoreCommitter"),  # For S3.
    "move": ("jobrunner.commit.object_store.committer", "ObjectStoreCommitter"),  # For GCS.
    "manifest": ("jobrunner.commit.object_store.committer", "ManifestCommitter"),  # For any object store.
    "file": ("jobrunner.commit.directory.file_committer", "FileCommitter"),  # For a single local file.
    "object": ("jobrunner.commit.object_store.file_committer", "StoreFileCommitter"),  # For one on a store.
    TABLE: ("jobrunner.lakehouse.commit.committer", "LakehouseCommitter"),
    DATABASE: ("jobrunner.connectors.database.commit.committer", "DatabaseCommitter"),
}


def committer_named(name: str) -> type[OutputCommitter]:
    """Return the committer with this name. Raises SpecError if there is none."""
    if name == "directory":
        return DirectoryCommitter
    if name not in _ON_DEMAND:
        raise SpecError(f"the setting output.commit must be one of auto, {', '.join(BUILT_IN)}, not {name!r}")
    module, class_name = _ON_DEMAND[name]
    committer: type[OutputCommitter] = getattr(import_module(module), class_name)
    return committer


def choose_committer(url: str, preferred: str = "auto") -> type[OutputCommitter]:
    """Return the committer for a new output: `preferred` if it supports the URL, and otherwise the default.

    `preferred` is the setting `output.commit`, which may apply to all outputs of a cluster. A caller that requires a
    particular committer uses `committer_named` instead. Raises SpecError.
    """
    if preferred != "auto" and committer_named(preferred).supports(url):
        return committer_named(preferred)
    return next(committer for committer in map(committer_named, BUILT_IN) if committer.supports(url))


def file_committer(url: str) -> type[OutputCommitter]:
    return committer_named("file" if is_local(url) else "object")


def table_committer(format: TransactionalFormat) -> type[OutputCommitter]:
    return committer_named(DATABASE if isinstance(format, DatabaseFormat) else TABLE)


def committer_for(plan: CommitPlan) -> OutputCommitter:
    """Return the committer of a planned job. Raises SpecError or OSError if its store cannot be opened."""
    return committer_named(plan.output.commit)(plan)


def committer_at(url: str) -> type[OutputCommitter]:
    """Return the committer that maintains the existing files at `url`. Raises SpecError or OSError."""
    refuse_password(url, "OUTPUT")
    if is_database_url(url):
        return committer_named(DATABASE)
    if committer_named(TABLE).recognizes(url):
        return committer_named(TABLE)
    if file_committer(url).recognizes(url):
        return file_committer(url)
    return choose_committer(url)
