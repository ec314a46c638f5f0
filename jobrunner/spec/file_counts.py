"""Counters of bad input: one for the whole job, and one for each of the first few files."""

from collections.abc import Iterator, Mapping, MutableMapping

import msgspec

TASK_FILES_MAX = 3
JOB_FILES_MAX = 20
_SHOWN = 3


class FileCounter(msgspec.Struct, frozen=True):
    """Counts lines or records in the counter `total`, and for a few files also in `total: FILE`."""

    total: str

    def name(self, file: str) -> str:
        return f"{self.total}: {file}"

    def count(self, counters: MutableMapping[str, int], file: str, lines: int = 1) -> None:
        """Add what a task found in a file."""
        counters[self.total] = counters.get(self.total, 0) + lines
        name = self.name(file)
        if name in counters or len(self._files(counters)) < TASK_FILES_MAX:
            counters[name] = counters.get(name, 0) + lines

    def surplus(self, job: Mapping[str, int], task: Mapping[str, int]) -> set[str]:
        """Return the counters of files that a task has and the job has no room for."""
        if self.total not in task or len(self._files(job)) < JOB_FILES_MAX:
            return set()
        return {name for name in task if name.startswith(self.name("")) and name not in job}

    def shown(self, counters: Mapping[str, int]) -> str:
        """Say how many are in which files: `7 in /in/b.txt, 2 in /in/a.txt`."""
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
    """Return all counters of files that a task has and the job has no room for."""
    return UNDECODABLE.surplus(job, task) | BAD_RECORDS.surplus(job, task)


def too_many_bad_records(counters: Mapping[str, int], allowed: int) -> str:
    """Return the error message if a job has left out more records than it may, else "". `allowed` 0 is no limit."""
    count = counters.get(BAD_RECORDS.total, 0)
    if not 0 < allowed < count:
        return ""
    text = f"{count} bad records ({BAD_RECORDS.shown(counters)}), more than input.bad_records_max = {allowed}"
    return f"{text}; the attempts' logs tell what is wrong with them"


def closing_lines(counters: Mapping[str, int], *, output_stays: bool = True) -> Iterator[str]:
    """Yield messages about bad input for the user of a job that has succeeded.

    `output_stays` is False if the output is about to be deleted.
    """
    if lines := counters.get(UNDECODABLE.total, 0):
        found = f"{lines} line{'s' * (lines != 1)} of the input held bytes that are no text"
        help = "input.encoding names the encoding they are in, input.errors says what becomes of them"
        yield f"{found} ({UNDECODABLE.shown(counters)}): {help}"
    if records := counters.get(BAD_RECORDS.total, 0):
        found = f"{records} bad record{'s' * (records != 1)} left out"
        kept = counters.get(KEPT, 0)
        where = "to keep them, set input.bad_records = keep and Job(on_error='keep')"
        if kept and not output_stays:
            where = "with --output they are kept there, in _bad_records/"
        elif kept:
            where = f"{'all' if kept == records else kept} kept in _bad_records/ of the output"
        yield f"{found} ({BAD_RECORDS.shown(counters)}); {where}"
