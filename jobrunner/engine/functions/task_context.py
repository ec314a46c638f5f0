"""The public view of the running attempt. jobrunner's own functions use `context.task`, which has more members."""

from typing import Protocol, cast

from jobrunner.engine.functions import context


class TaskContext(Protocol):
    """The attempt that is running a function.

    Attributes:
        job: The job's id.
        stage: The stage's name.
        partition: The task's number in its stage, starting at 0.
        attempt: The attempt's number, starting at 0.
        params: A copy of all parameters, as `param` returns them without a default.
        split: The `path` and byte range that contain the current record. None in reduce tasks and later steps.
        scratch_directory: A private directory on the worker's disk, which is deleted when the attempt finishes.
    """

    job: str
    stage: str
    partition: int
    attempt: int
    params: dict[str, str | bool]
    split: context.SplitInfo | None
    scratch_directory: str

    def file(self, name: str) -> str:
        """Return the path of the shipped file or extracted archive `name`. Raises SpecError if there is none."""

    def progress(self) -> None:
        """Report progress during a long computation to prevent a timeout. It is cheap enough to call frequently."""


def task() -> TaskContext:
    """Return the attempt that is running the calling function. Raises JobrunnerError outside a task."""
    return cast(TaskContext, context.task())
