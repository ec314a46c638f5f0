"""Layout of a job's output and staging directory on file systems with atomic rename. Pure functions.

    <parent>/<name>                              the output; published by one rename
    <parent>/.<name>.jr-<job>/                   the staging directory, on the same file system
        attempts/<partition>-<attempt>-<token>/  one attempt's files, with hidden names; the token makes it unique
        tmp/<uuid>                               files and directories before they are renamed into place
        commit/<instance>/final/                 the winners' files; becomes the output
        commit/<instance>/old/output/            the output that this job replaces
        COMMIT.json                              the winners
    <parent>/.<name>.jr-<job>-trash/             the staging directory, renamed after the job to fence stale steps
        commit/<instance>/withdrawn/             final/, once it can no longer be published
        commit/<instance>/obsolete/              old/output/, once it will never be restored
    <parent>/.<name>.jr-<job>-check/             the sentinel: an empty directory created by the submitter

Globs such as `lake/**/*.parquet` descend into the staging directory. A staged file therefore gets its part name only
just before publication, and a replaced file gets a hidden name just after, so such globs never match them otherwise.

Seeing the sentinel proves that a host shares the submitter's storage. If `<parent>` does not exist yet, the sentinel
goes in its nearest existing ancestor, because directories created by the submitter might not be writable by workers.
"""

import hashlib
import posixpath
import re
from collections.abc import Iterable, Iterator

import msgspec

from jobrunner.data.storage.urls import local_path
from jobrunner.protocol.values import RESERVED_OUTPUTS
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import JOB_ID_PATTERN, JobId, parse_job_id

SUCCESS = "_SUCCESS"

# Fills an unused old/output, so no stale publisher moves the new output there.
PLACEHOLDER = "nothing-was-replaced"

HIDDEN_SUFFIX = ".jr"
# Replaces the slash in staged names. Part names may contain this character only in partition directories, which
# `hidden_name` hashes, so staged names cannot collide.
_SEPARATOR = "~"
NAME_BYTES_MAX = 255  # For one path component, on all common file systems.

_STAGING_NAME = re.compile(rf"\.(?P<name>.+)\.jr-(?P<job>{JOB_ID_PATTERN})(?:-trash|-check)?", re.DOTALL)


class InstanceDirectory(msgspec.Struct, frozen=True):
    """The directory `commit/<instance>/`. Its name is random, so a repeated setup can never recreate the same path."""

    path: str

    @property
    def final(self) -> str:
        return posixpath.join(self.path, "final")

    @property
    def old(self) -> str:
        return posixpath.join(self.path, "old", "output")

    @property
    def withdrawn(self) -> str:
        return posixpath.join(self.path, "withdrawn")

    @property
    def obsolete(self) -> str:
        return posixpath.join(self.path, "obsolete")


class StagingPaths(msgspec.Struct, frozen=True):
    """The paths of one job's commit. `output` is absolute and has no trailing slash."""

    output: str
    job: JobId

    @property
    def parent(self) -> str:
        return posixpath.dirname(self.output)

    @property
    def staging(self) -> str:
        return posixpath.join(self.parent, f".{posixpath.basename(self.output)}.jr-{self.job}")

    @property
    def trash(self) -> str:
        return self.staging + "-trash"

    def sentinels(self) -> Iterator[str]:
        """Yield the possible sentinel paths, nearest to the output first."""
        name = f"{posixpath.basename(self.staging)}-check"
        child = self.output
        while (directory := posixpath.dirname(child)) != child:
            yield posixpath.join(directory, name)
            child = directory

    @property
    def fallback_output(self) -> str:
        """The fallback path for restoring a replaced output when its original path is occupied."""
        return f"{self.output}.before-{self.job}"

    @property
    def attempts(self) -> str:
        return posixpath.join(self.staging, "attempts")

    @property
    def temporary(self) -> str:
        return posixpath.join(self.staging, "tmp")

    @property
    def commit(self) -> str:
        return posixpath.join(self.staging, "commit")

    @property
    def record(self) -> str:
        return posixpath.join(self.staging, "COMMIT.json")

    def attempt(self, *, partition: int, attempt: int, token: int) -> str:
        return posixpath.join(self.attempts, attempt_directory(partition=partition, attempt=attempt, token=token))

    def trashed(self, path: str) -> str:
        """Map a path in the staging directory to its location in the trash."""
        return self.trash + path.removeprefix(self.staging)


def staging_paths(url: str, job: JobId) -> StagingPaths:
    """Return the paths for a local output's canonical URL. Raises SpecError if it is not a valid output."""
    return staging_paths_at(local_path(url, "output"), job)


def staging_paths_at(path: str, job: JobId) -> StagingPaths:
    """Return the paths for an output path on any file system. Raises SpecError if it is not a valid output."""
    path = path.rstrip("/")
    if not path.startswith("/"):
        raise SpecError(f"output: {path!r} is not the absolute path of a directory below /")
    paths = StagingPaths(path, job)
    if len(posixpath.basename(paths.trash).encode()) > NAME_BYTES_MAX:
        raise SpecError(f"output: {posixpath.basename(path)!r} is too long (staging adds {len(job) + 11} characters)")
    return paths


def parse_staging_path(path: str) -> StagingPaths | None:
    """Return the paths of the job that owns a staging directory, trash directory or sentinel, or else None."""
    match = _STAGING_NAME.fullmatch(posixpath.basename(path))
    if match is None:
        return None
    try:
        job = parse_job_id(match["job"])
    except ValueError:
        return None
    return StagingPaths(posixpath.join(posixpath.dirname(path), match["name"]), job)


def attempt_directory(*, partition: int, attempt: int, token: int) -> str:
    return f"{partition}-{attempt}-{token}"


def part_name(partition: int, extension: str) -> str:
    """Return a name such as `part-00000.txt`; `extension` includes the dot. Names sort by partition up to 99999."""
    return f"part-{partition:05d}{extension}"


def renumbered_part(name: str, number: int) -> str:
    """Return the name that another task gives to a copy of a part."""
    return re.sub(r"part-\d+(?=[^/]*$)", part_name(number, ""), name, count=1)


def is_part_name(name: str) -> bool:
    """Return True for a name of the form [OUTPUT/][COLUMN=VALUE/...]FILE, in which no component is hidden."""
    *directories, file = components = name.split("/")
    if directories and directories[0] in RESERVED_OUTPUTS:  # jobrunner's own outputs, whose names are hidden.
        visible = components[1:]
    else:
        visible = components
    non_partition_components = [file, *(directory for directory in directories[:1] if "=" not in directory)]
    has_bad_character = "\0" in name or _SEPARATOR in "".join(non_partition_components)
    is_well_formed = not has_bad_character and all("=" in level for level in directories[1:])
    return is_well_formed and all(component and component[0] not in "._" for component in visible)


def is_inside(path: str) -> bool:
    """Return True for a relative path that cannot escape its directory, even when appended to an fsspec URL."""
    return "\0" not in path and "::" not in path and all(part not in ("", ".", "..") for part in path.split("/"))


def directories_of(names: Iterable[str]) -> set[str]:
    """Return all directories on these relative paths."""
    return {name[:index] for name in names for index, character in enumerate(name) if character == "/"}


def is_sentinel(name: str) -> bool:
    return name.endswith("-check") and _STAGING_NAME.fullmatch(name) is not None


def hidden_name(name: str) -> str:
    """Return a slash-free name for an output file that `*.parquet`, `*.csv*` and `part-*` do not match."""
    directory, _, file = name.rpartition("/")
    # Partition paths may be too long, or collide after the replacements below.
    if "=" in directory:
        directory_hash = hashlib.sha256(directory.encode()).hexdigest()[:32]
        name = f"{directory_hash}/{file}"
    flat_name = name.replace("/", _SEPARATOR).replace(".", "_")
    return f"_{flat_name}{HIDDEN_SUFFIX}"
