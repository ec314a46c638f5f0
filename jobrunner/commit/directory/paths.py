"""Paths of a job's output and of its staging directory, on file systems that rename directories. Pure functions.

    <parent>/<name>                              the output; appears by one rename
    <parent>/.<name>.jr-<job>/                   the staging directory, on the file system of the output
        attempts/<partition>-<attempt>-<token>/  files of one attempt, with hidden names; the token makes it unique
        tmp/<uuid>                               files and directories before they get their names
        commit/<instance>/final/                 files of the winners; becomes the output
        commit/<instance>/old/output/            the output that this job replaces
        COMMIT.json                              the winners
    <parent>/.<name>.jr-<job>-trash/             the staging directory after the job, so that late steps find nothing
    <parent>/.<name>.jr-<job>-check/             the sentinel: an empty directory that the submitter makes

Globs such as `lake/**/*.parquet` enter the staging directory. So a file has its part name there only just before the
output appears, and a replaced file only until just after. At all other times it has a name that no such glob matches.

Only a host that finds the sentinel sees the same storage as the submitter. If `<parent>` does not exist yet, the
sentinel is in the nearest directory above it: parents that the submitter made might not be writable for workers.

The set-up that makes the staging directory draws `<instance>`. A set-up that wakes up after clean-up makes the
directory again, but with another instance. So a publisher that wakes up too finds neither source nor target of its
renames.
"""

import posixpath
import re
from collections.abc import Iterator

import msgspec

from jobrunner.errors import SpecError
from jobrunner.ids import JobId, parse_job_id
from jobrunner.storage.urls import local_path

SUCCESS = "_SUCCESS"
BAD_RECORDS = "_bad_records"  # Directory in an output for records that the job left out. Also the name of that output.
PLACEHOLDER = "nothing-was-replaced"  # Occupies old/output if there was no output to move there.
HIDDEN_SUFFIX = ".jr"
NAME_BYTES_MAX = 255  # For one path component, on all common file systems.

_STAGING_NAME = re.compile(r"\.(?P<name>.+)\.jr-(?P<job>j-[0-9a-z]{26})(?:(?P<trash>-trash)|-check)?", re.DOTALL)


class Instance(msgspec.Struct, frozen=True):
    """`commit/<instance>/` of a staging directory. It appears whole, by one rename, and is never made again."""

    path: str

    @property
    def final(self) -> str:
        return posixpath.join(self.path, "final")

    @property
    def old(self) -> str:
        return posixpath.join(self.path, "old", "output")


class StagingPaths(msgspec.Struct, frozen=True):
    """All paths of one job's commit. `output` is absolute, without a slash at its end."""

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
        """Yield each path where the sentinel may be, the nearest to the output first."""
        name, below = f"{posixpath.basename(self.staging)}-check", self.output
        while (directory := posixpath.dirname(below)) != below:
            yield posixpath.join(directory, name)
            below = directory

    @property
    def set_aside(self) -> str:
        """Path for a replaced output that must come back while its own name is taken."""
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
        """Return the new path of something in the staging directory after that has become trash."""
        return self.trash + path.removeprefix(self.staging)


def staging_paths(url: str, job: JobId) -> StagingPaths:
    """Return the paths for the canonical URL of a local output. Raises SpecError if no output can be there."""
    return staging_paths_at(local_path(url, "output"), job)


def staging_paths_at(path: str, job: JobId) -> StagingPaths:
    """Return the paths for an output's path on any file system. Raises SpecError if no output can be there."""
    path = path.rstrip("/")
    if not path.startswith("/"):
        raise SpecError(f"output: {path!r} is not the absolute path of a directory below /")
    paths = StagingPaths(path, job)
    if len(posixpath.basename(paths.trash).encode()) > NAME_BYTES_MAX:
        raise SpecError(f"output: {posixpath.basename(path)!r} is too long a name (we add {len(job) + 11} characters)")
    return paths


def parse_staging_path(path: str) -> tuple[StagingPaths, bool] | None:
    """Return the paths of the job that a staging directory, its trash or a sentinel belongs to, and True for trash.

    Return None for any other path.
    """
    match = _STAGING_NAME.fullmatch(posixpath.basename(path))
    if match is None:
        return None
    try:
        job = parse_job_id(match["job"])
    except ValueError:
        return None
    return StagingPaths(posixpath.join(posixpath.dirname(path), match["name"]), job), match["trash"] is not None


def attempt_directory(*, partition: int, attempt: int, token: int) -> str:
    return f"{partition}-{attempt}-{token}"


def part_name(partition: int, extension: str) -> str:
    """Return `part-00000` and the extension, which has its dot. The names sort by partition up to 99999."""
    return f"part-{partition:05d}{extension}"


def is_part_name(name: str) -> bool:
    """True for one path component that begins with neither `_` nor `.`, and for `_bad_records/` with such a name."""
    name = name.removeprefix(f"{BAD_RECORDS}/")
    return bool(name) and "/" not in name and "\0" not in name and name[0] not in "._"


def hidden_name(name: str) -> str:
    """Return a name for an output's file that neither `*.parquet`, `*.csv*` nor `part-*` matches. It has no slash."""
    return f"_{name.replace('/', '-').replace('.', '_')}{HIDDEN_SUFFIX}"


def staged_name(name: str, *, is_hidden: bool) -> str:
    """Return the name of an output's file in the attempt's directory, which has no subdirectories."""
    return hidden_name(name) if is_hidden else name.replace("/", "-")
