"""The committer of `single_file=True` on a file system. One task writes the file, and one rename publishes it.

The staging directory is that of paths.py. The file leaves its attempt's directory only once: either a publisher renames
it to the output, or a retraction renames it to WITHDRAWN. So a late publisher can never replace a newer file.
"""

import contextlib
import os

from jobrunner.commit.committer import OutputRequest, check_single_file, verify_access_on_refusal
from jobrunner.commit.directory.committer import DirectoryCommitter
from jobrunner.commit.directory.disk import mkdir_if_missing
from jobrunner.commit.directory.paths import HIDDEN_SUFFIX, hidden_name
from jobrunner.commit.file_systems import check_file_system
from jobrunner.commit.manifest import record_of, report_of
from jobrunner.protocol.run_report import RunReport
from jobrunner.protocol.worker import CommitOutcome, Winner, Winners
from jobrunner.support.errors import CommitRefused, CorruptData
from jobrunner.support.failpoints import failpoint
from jobrunner.support.spec.plan_values import OutputTarget

# In an attempt's directory. If CHOSEN is all that is left there, the file has been published.
_CHOSEN = "chosen"
_WITHDRAWN = "withdrawn"


class FileCommitter(DirectoryCommitter):
    @classmethod
    def validate(cls, request: OutputRequest) -> OutputTarget:
        from jobrunner.commit.directory.checks import check_new_path  # Imported on demand, as workers never validate.

        path = cls.locate(request)
        check_file_system(path, request.settings)
        check_new_path(path, request.input.files)
        is_file = os.path.isfile(path)
        check_single_file(request, is_file=is_file, is_other=os.path.lexists(path) and not is_file)
        return OutputTarget(path, "file")

    def publish(self, winners: Winners) -> RunReport:
        (winner,) = (winner for winner in winners.winners if winner.files)
        with verify_access_on_refusal(self):
            self._retry.run(lambda: self._rename(winner), step="publish", url=self.paths.output)
        return report_of(record_of(self._plan, winners))

    def _rename(self, winner: Winner) -> None:
        disk = self._disk
        output = self.paths.output
        directory = self.paths.attempt(partition=winner.partition, attempt=winner.attempt, token=winner.token)
        (file,) = winner.files
        source = os.path.join(directory, hidden_name(file.file))

        # The old file first. Otherwise it could be the new one, which another publisher has just renamed.
        old = disk.stat(output)
        # Another process may take the file at any point.
        with contextlib.suppress(FileNotFoundError):
            if (staged := disk.stat(source)) is not None:
                if staged.st_size != file.bytes:
                    raise CorruptData(f"{source} has {staged.st_size} bytes, not {file.bytes}", url=source)
                if old is not None and self._plan.output.mode == "error":
                    raise CommitRefused(f"{output} was created while the job ran", url=output)
                if old is not None and (protection := disk.protection(output)):
                    disk.protect(source, protection)
                mkdir_if_missing(disk, os.path.join(directory, _CHOSEN))
                failpoint("commit.publish.before")
                disk.rename(source, output)
                failpoint("commit.publish.after")
        if disk.stat(directory) is None or disk.list(directory) != [_CHOSEN]:
            raise CommitRefused(f"nothing was published: {source} was withdrawn or deleted", url=output)
        disk.sync_directory(self.paths.parent)

    def retract(self) -> CommitOutcome:
        return self._retry.run_mandatory(self._withdraw, step="retract", url=self.paths.output)

    def _withdraw(self) -> CommitOutcome:
        self.prove_access()
        disk = self._disk
        attempts = disk.list(self.paths.attempts) if disk.stat(self.paths.attempts) else []
        for directory in (os.path.join(self.paths.attempts, name) for name in attempts):
            with contextlib.suppress(FileNotFoundError):
                for name in (name for name in disk.list(directory) if name.endswith(HIDDEN_SUFFIX)):
                    with contextlib.suppress(FileNotFoundError):
                        disk.rename(os.path.join(directory, name), os.path.join(directory, _WITHDRAWN))
                if disk.list(directory) == [_CHOSEN]:
                    disk.sync_directory(self.paths.parent)
                    return CommitOutcome.PUBLISHED
        return CommitOutcome.WITHDRAWN
