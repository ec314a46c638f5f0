"""`verify`, `recover` and `gc` for every kind of output. Storage errors are raised as SpecError."""

from collections.abc import Container

from jobrunner.commit.reader import VerifyReport
from jobrunner.commit.recovery import Leftover, RecoveryResult
from jobrunner.commit.registry import committer_at
from jobrunner.data.storage.filesystem import is_directory, storage_errors
from jobrunner.data.storage.urls import is_local
from jobrunner.support.errors import SpecError


def verify(url: str) -> VerifyReport:
    """Compare the files of an output with its manifest, or those of a table with its metadata."""
    with storage_errors(f"cannot access {url}", brief=True):
        committer = committer_at(url)
        if is_local(url) and not is_directory(url) and not committer.recognizes(url):
            raise SpecError(f"{url!r} is neither the output directory of a job nor a table")
        return committer.verify(url)


def recover(url: str) -> list[RecoveryResult]:
    """Finish interrupted commits that the masters had decided on. Return a result for each job with files left."""
    with storage_errors(f"cannot access {url}", brief=True):
        return committer_at(url).open_location(url).recover()


class OutputGarbage:
    """The files that jobs have left at an output, and that are not part of it."""

    def __init__(self, url: str) -> None:
        self._url = url
        with storage_errors(f"cannot access {url}", brief=True):
            self._location = committer_at(url).open_location(url)
            self.leftovers = self._location.leftovers()

    def deletable(self, running: Container[str]) -> list[Leftover]:
        """Return the leftovers that neither `recover` nor the `running` jobs need."""
        needed = {leftover.job for leftover in self.leftovers if leftover.is_decided or leftover.job in running}
        # Unfinished uploads have no job id, so they can be deleted only if no job's files must be kept.
        return [leftover for leftover in self.leftovers if leftover.job not in needed and (leftover.job or not needed)]

    def delete(self, leftover: Leftover) -> None:
        with storage_errors(f"cannot access {self._url}", brief=True):
            self._location.delete(leftover)
