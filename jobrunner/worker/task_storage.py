"""The two ends of a job as an attempt sees them: the split that it reads, and the part that it writes."""

from contextlib import AbstractContextManager
from typing import BinaryIO, cast

from jobrunner.commit.attempt import OutputWriter
from jobrunner.commit.committer import AttemptFiles, committer_for
from jobrunner.planner.plan import JobPlan
from jobrunner.protocol.worker import Start
from jobrunner.storage.bad_records import BadRecords
from jobrunner.storage.output_formats import writing
from jobrunner.storage.record_writers import PairWriter
from jobrunner.storage.text_writer import TextWriter
from jobrunner.worker.context import Task
from jobrunner.worker.inputs import MapInput, Split


class TaskStorage:
    """Opens the files that the plan names. `run_inline` replaces these ends with lists, and shares all between them."""

    def open_split(self, plan: JobPlan, task: Task, bad: BadRecords) -> MapInput:
        return Split(plan, plan.splits[task.partition], task, bad)

    def open_attempt(self, plan: JobPlan, start: Start) -> AttemptFiles:
        return committer_for(plan).open_attempt(start.attempt.partition, start.attempt.attempt, start.token)

    def write_part(
        self, plan: JobPlan, start: Start, file: OutputWriter
    ) -> AbstractContextManager[TextWriter | PairWriter]:
        return writing(plan.output, cast("BinaryIO", file), start.schema)


FILES = TaskStorage()
