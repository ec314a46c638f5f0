"""Layout of a job's output and staging files in an object store's flat namespace. Pure functions.

<output>/part-00000.txt                      winners' files, once they are released
<output>/_SUCCESS                            the manifest; creating it commits the output
<output>/_jobrunner/LOCK                     the job that may currently release files here (publish.py)
<output>/_jobrunner/<job>/                   staging files; readers skip names that start with `_`
    SUBMITTED                                the sentinel; seeing it proves access to the submitter's store
    STAGE.json                               exists from setup until cleanup; late attempts stop if it is gone
    attempts/<partition>-<attempt>-<token>/  `claim` stops an attempt from running twice; `<n>.begun` lists the
                                             uploads that it has started, and `sealed.json` its finished files
    attempts/success/<random>.begun          an upload of _SUCCESS that a publisher has started
    data/<partition>-<attempt>-<token>/      staged files, under hidden names
    COMMIT.json                              the winners
    REPLACED.json                            manifest of the output that this job replaces
    SUCCESS                                  _SUCCESS before it is moved

To release a staged file is to move it to its final path. To withdraw it is to make that impossible. An output of
kind `manifest` releases nothing: its files stay in data/, and readers find them through _SUCCESS.
"""

import re

import msgspec

from jobrunner.commit.directory.paths import SUCCESS, attempt_directory, hidden_name
from jobrunner.data.storage.urls import refuse_password, shown_url
from jobrunner.protocol.worker import Winner
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import JobId, parse_job_id

ROOT = "_jobrunner"
PROBE = f"{ROOT}/probe-"

# A single file has its staging files in a directory with such a name, beside it.
_STAGING_OF_FILE = re.compile(r"(?P<parent>.*)/\.(?P<name>[^/]+)\.jr-file")


class StorePaths(msgspec.Struct, frozen=True):
    """The paths of one job's commit. `output` is the fsspec path and `url` the canonical URL."""

    url: str
    output: str
    job: JobId

    @property
    def root(self) -> str:
        return f"{self.output}/{ROOT}"

    @property
    def lock(self) -> str:
        return f"{self.root}/LOCK"

    @property
    def staging(self) -> str:
        return f"{self.root}/{self.job}"

    @property
    def sentinel(self) -> str:
        return f"{self.staging}/SUBMITTED"

    @property
    def marker(self) -> str:
        return f"{self.staging}/STAGE.json"

    @property
    def record(self) -> str:
        return f"{self.staging}/COMMIT.json"

    @property
    def replaced(self) -> str:
        return f"{self.staging}/REPLACED.json"

    @property
    def staged_success(self) -> str:
        return f"{self.staging}/SUCCESS"

    @property
    def success(self) -> str:
        return f"{self.output}/{SUCCESS}"

    @property
    def attempts(self) -> str:
        return f"{self.staging}/attempts"

    @property
    def success_uploads(self) -> str:
        return f"{self.attempts}/success"

    def part(self, name: str) -> str:
        return self.single_file or f"{self.output}/{name}"

    @property
    def single_file(self) -> str:
        """The path of the job's only file, if `output` merely holds its staging files, or else ""."""
        match = _STAGING_OF_FILE.fullmatch(self.output)
        return f"{match['parent']}/{match['name']}" if match else ""

    def attempt(self, *, partition: int, attempt: int, token: int) -> str:
        return f"{self.attempts}/{attempt_directory(partition=partition, attempt=attempt, token=token)}"

    def data(self, *, partition: int, attempt: int, token: int) -> str:
        return f"{self.staging}/data/{attempt_directory(partition=partition, attempt=attempt, token=token)}"

    def sealed(self, *, partition: int, attempt: int, token: int) -> str:
        return f"{self.attempt(partition=partition, attempt=attempt, token=token)}/sealed.json"

    def for_job(self, job: JobId) -> "StorePaths":
        """Return the paths of another job at the same output."""
        return StorePaths(self.url, self.output, job)


def staging_of_file(url: str) -> str:
    parent, _, name = url.rpartition("/")
    return f"{parent}/.{name}.jr-file"


def in_place_path(job: JobId, winner: Winner, file: str) -> str:
    """Return the final path of a file in a `manifest` output, relative to the output."""
    directory = attempt_directory(partition=winner.partition, attempt=winner.attempt, token=winner.token)
    return f"{ROOT}/{job}/data/{directory}/{hidden_name(file)}"


def check_store_url(url: str) -> None:
    """Raise SpecError if this canonical store URL is not a valid output location."""
    refuse_password(url, "output")
    # An output's URL is stored and shown as it is.
    if shown_url(url) != url:
        raise SpecError(f"output: {shown_url(url)} contains a secret; pass it to workers via storage.config_dir")
    path = url.partition("://")[2]
    if "::" in url or "\0" in url:
        raise SpecError(f"output: {shown_url(url)} is not the URL of one directory")
    if "/" not in path:
        raise SpecError(f"output: {shown_url(url)} is a whole bucket; expected a directory below it")
    if any(part in ("", ".", "..") for part in path.split("/")[1:]):
        raise SpecError(f"output: {shown_url(url)} has an empty, `.` or `..` component")


def job_of_staging_path(path: str) -> JobId | None:
    """Return the job that owns a path under `<output>/_jobrunner/`, or None."""
    parts = path.split("/")
    try:
        return parse_job_id(parts[parts.index(ROOT) + 1])
    except ValueError, IndexError:
        return None
