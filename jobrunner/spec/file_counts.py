"""Counters for bad input: a job-wide total, and per-file counts for the first few files."""

from collections.abc import Iterator, Mapping, MutableMapping

import msgspec

TASK_FILES_MAX = 3
JOB_FILES_MAX = 20
_SHOWN = 3


class FileCounter(msgspec.Struct, frozen=True):
    """A count of lines or records, stored in the counter `total` and, for a few files, in `total: FILE`."""

    total: str

    def name(self, file: str) -> str:
        return f"{self.total}: {file}"

    def count(self, counters: MutableMapping[str, int], file: str, lines: int = 1) -> None:
        """Add a task's count for one file."""
        counters[self.total] = counters.get(self.total, 0) + lines
        name = self.name(file)
        if name in counters or len(self._files(counters)) < TASK_FILES_MAX:
            counters[name] = counters.get(name, 0) + lines

    def surplus(self, job: Mapping[str, int], task: Mapping[str, int]) -> set[str]:
        """Return the task's per-file counters that exceed the job's limit on files."""
        if self.total not in task or len(self._files(job)) < JOB_FILES_MAX:
            return set()
        return {name for name in task if name.startswith(self.name("")) and name not in job}

    def shown(self, counters: Mapping[str, int]) -> str:
        """Format the per-file counts: `7 in /in/b.txt, 2 in /in/a.txt`."""
        files = self._files(counters)
        first = sorted(files, key=lambda file: (-files[file], file))[:_SHOWN]
        shown = [f"{files[file]} in {file}" for file in first]
        if sum(files[file] for file in first) < counters[self.total]:
            shown.append("the rest in other files")
        return ", ".join(shown)

    def _files(self, counters: Mapping[str, int]) -> dict[str, int]:
        start = self.name("")
        return {name.removeprefix(start): count for name, count in counters.items() if name.startswith(start)}


UNDECODABLE = FileCounter("input.undecodable_lines")
BAD_RECORDS = FileCounter("input.bad_records")
KEPT = "input.bad_records_kept"


def surplus(job: Mapping[str, int], task: Mapping[str, int]) -> set[str]:
    """Return the task's per-file counters, of any kind, that exceed the job's limit on files."""
    return UNDECODABLE.surplus(job, task) | BAD_RECORDS.surplus(job, task)


def too_many_bad_records(counters: Mapping[str, int], allowed: int) -> str:
    """Return an error message if a job skipped more than `allowed` records, else "". 0 means no limit."""
    count = counters.get(BAD_RECORDS.total, 0)
    if not 0 < allowed < count:
        return ""
    text = f"{count} bad records ({BAD_RECORDS.shown(counters)}), more than input.bad_records_max = {allowed}"
    return f"{text}; see the attempts' logs for details"


def closing_lines(counters: Mapping[str, int], *, output_stays: bool = True) -> Iterator[str]:
    """Yield warnings about bad input for a successful job.

    `output_stays` is False if the output is about to be deleted.
    """
    if lines := counters.get(UNDECODABLE.total, 0):
        found = f"{lines} line{'s' * (lines != 1)} of the input held undecodable bytes"
        help = "set input.encoding to their encoding, or input.errors to choose how they are handled"
        yield f"{found} ({UNDECODABLE.shown(counters)}): {help}"
    if records := counters.get(BAD_RECORDS.total, 0):
        found = f"{records} bad record{'s' * (records != 1)} skipped"
        kept = counters.get(KEPT, 0)
        where = "to keep them, set input.bad_records = keep and Job(on_error='keep')"
        if kept and not output_stays:
            where = "with --output they are kept there, in _bad_records/"
        elif kept:
            where = f"{'all' if kept == records else kept} kept in _bad_records/ of the output"
        yield f"{found} ({BAD_RECORDS.shown(counters)}); {where}"
