"""Plans, whole jobs and disks for commit tests on directories and, with stores/jobs.py, on object stores."""

import contextlib
import os
from collections.abc import Callable
from pathlib import Path

from jobrunner.commit.directory.committer import DirectoryCommitter
from jobrunner.commit.directory.disk import Disk, PosixDisk
from jobrunner.commit.object_store.committer import ObjectStoreCommitter
from jobrunner.commit.recovery import OutputLocation
from jobrunner.commit.registry import committer_at
from jobrunner.data.formats.outputs import OutputFormat
from jobrunner.data.formats.registry import manifest_entry
from jobrunner.data.formats.textual.text import Text
from jobrunner.protocol.values import BAD_RECORDS, MAIN_OUTPUT
from jobrunner.protocol.worker import Winner, Winners
from jobrunner.support.errors import StorageFailed
from jobrunner.support.ids import Token, job_id_from_number
from jobrunner.support.settings.structs import OutputSection
from jobrunner.support.spec.job_key import JobKey
from jobrunner.support.spec.plan_values import CommitPlan, FileMode, InputFile, OutputPlan

AnyCommit = DirectoryCommitter | ObjectStoreCommitter

_TEXT = Text()


def key_named(text: str) -> JobKey | None:
    if not text:
        return None
    return JobKey(text, "inputs", "params", "code")


def make_plan(
    number: int,
    url: str,
    mode: FileMode = "error",
    commit: str = "directory",
    *,
    format: OutputFormat = _TEXT,
    key: str = "",
    **capabilities: bool,
) -> CommitPlan:
    """Return the plan of a job with one input file. `capabilities` are OutputPlan fields such as `can_swap`."""
    formats = (manifest_entry(MAIN_OUTPUT, format),)
    output = OutputPlan(
        url, mode, format, format.extension, commit, formats=formats, key=key_named(key), **capabilities
    )
    return CommitPlan(
        job_id_from_number(number), output, [InputFile("/data/a.txt", 10, 5)], OutputSection(publish_attempts_max=3)
    )


def open_location(url: str) -> OutputLocation:
    return committer_at(url).open_location(url)


def no_sleep(seconds: float) -> None:
    pass


def make_commit(
    output: Path | str,
    number: int = 1,
    *,
    mode: FileMode = "error",
    format: OutputFormat = _TEXT,
    disk: Disk | None = None,
    sleep: Callable[[float], None] = no_sleep,
) -> DirectoryCommitter:
    return DirectoryCommitter(make_plan(number, str(output), mode, format=format), disk=disk, sleep=sleep)


def run_attempt(
    commit: AnyCommit, partition: int, *, attempt: int = 0, token: int = 0, text: str = "", bad: str = ""
) -> Winner:
    """Run one attempt up to its seal. By default, its text identifies the job, partition, attempt and token.

    `bad` is written to the bad records output.
    """
    token = token or 100 + partition
    data = (text or text_of(commit, partition, attempt, token)).encode()
    with commit.open_attempt(partition, attempt, token) as output:
        writer = output.create(f"part-{partition:05d}.txt")
        writer.write(data, records=data.count(b"\n"))
        if bad:
            output.create(f"{BAD_RECORDS}/part-{partition:05d}.jsonl", BAD_RECORDS).write(bad.encode(), records=1)
        return Winner(partition, attempt, Token(token), output.seal())


def text_of(commit: AnyCommit, partition: int, attempt: int, token: int) -> str:
    return f"{commit.paths.job}\t{partition}-{attempt}-{token}\n"


def set_up(commit: AnyCommit) -> None:
    """Write the sentinel, as the submitter does, and run the setup."""
    commit.write_sentinel()
    commit.set_up()


def prepare(commit: AnyCommit, parts: int = 2) -> Winners:
    """Submit a job, and run its setup and all its attempts, stopping before CommitJob."""
    set_up(commit)
    return Winners([run_attempt(commit, partition) for partition in range(parts)], {"lines": 7})


def run_job(commit: AnyCommit, parts: int = 2) -> None:
    """Run a whole job without faults."""
    commit.publish(prepare(commit, parts))
    commit.clean_up()


def run_job_with_failpoint(commit: AnyCommit) -> None:
    """Run a two-part job in which an armed failpoint may abort any step once; a new attempt then repeats the step."""
    commit.write_sentinel()
    with contextlib.suppress(StorageFailed):
        commit.set_up()
    commit.set_up()
    winners = []
    for partition in range(2):
        with contextlib.suppress(StorageFailed):
            winners.append(run_attempt(commit, partition, bad="{}\n"))
        if len(winners) == partition:
            winners.append(run_attempt(commit, partition, attempt=1, token=200 + partition, bad="{}\n"))
    for step in (lambda: commit.publish(Winners(winners, {"lines": 7})), commit.clean_up):
        with contextlib.suppress(StorageFailed):
            step()
        step()


def contents(directory: Path | str) -> dict[str, str]:
    """Return the file names and contents of an output."""
    return {name: (Path(directory) / name).read_text() for name in sorted(os.listdir(directory))}


def beside(output: Path) -> list[str]:
    """Return the names of the output's siblings."""
    return sorted(name for name in os.listdir(output.parent) if name != output.name)


class FaultyDisk(PosixDisk):
    """The real disk, except that calls fail if `fault` returns an error for them."""

    def __init__(self, fault: Callable[[str, str], OSError | None]) -> None:
        self.fault = fault
        self.calls: list[str] = []

    def _pass(self, name: str, path: str) -> None:
        self.calls.append(name)
        error = self.fault(name, path)
        if error is not None:
            raise error

    def mkdir(self, path: str) -> None:
        self._pass("mkdir", path)
        super().mkdir(path)

    def rename(self, source: str, target: str) -> None:
        self._pass("rename", target)
        super().rename(source, target)

    def write_new(self, path: str, data: bytes) -> None:
        self._pass("write_new", path)
        super().write_new(path, data)

    def sync_directory(self, path: str) -> None:
        self._pass("sync_directory", path)
        super().sync_directory(path)
