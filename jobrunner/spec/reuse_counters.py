"""Internal counters of the tasks that reused finished work, and of those that were meant to but ran."""

from collections.abc import Iterable, Iterator, Mapping

_REUSED = "jobrunner.reused."
_RERUN = "jobrunner.rerun."
_NAME_CHARS_MAX = 200


def reused_counter(stage: str) -> str:
    return _REUSED + stage


def rerun_counter(stage: str, reason: str) -> str:
    return f"{_RERUN}{stage} {reason}"[:_NAME_CHARS_MAX]


def reuse_lines(counters: Mapping[str, int], stages: Iterable[tuple[str, int]]) -> Iterator[str]:
    """Yield what a resumed job has reused, given the name and task count of each stage."""
    reused = [
        f"{counters[_REUSED + name]} of {tasks} in {name}" for name, tasks in stages if _REUSED + name in counters
    ]
    if reused:
        yield f"reused finished tasks: {', '.join(reused)}"
    for name, count in counters.items():
        if name.startswith(_RERUN):
            stage, _, reason = name.removeprefix(_RERUN).partition(" ")
            yield f"{stage}: {count} of the finished tasks ran again, because {reason}"
