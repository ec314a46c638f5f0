"""The storage of a stage function's results for later stages."""

from collections.abc import Callable, Iterable
from pathlib import Path

import pyarrow as pa

from jobrunner.functions.context import Task
from jobrunner.planner.plan import JobPlan
from jobrunner.protocol.worker import MapDone
from jobrunner.runtime import ipc
from jobrunner.runtime.outputs import SidePartitions
from jobrunner.shuffle.files.blocks import block_path
from jobrunner.shuffle.map_side.batch_writer import BatchWriter
from jobrunner.shuffle.map_side.writer import NO_ROWS
from jobrunner.shuffle.timing import stopwatch
from jobrunner.spec.notes import TallyFunction


def store_batches(
    run: ipc.ExecuteAttempt,
    plan: JobPlan,
    task: Task,
    fill: Callable[[Callable[[Iterable[tuple[int, pa.RecordBatch]]], int], SidePartitions], None],
    input_digest: int,
    tally: TallyFunction,
) -> MapDone:
    """Write the block file of a stage that gives "partitioned". `fill` gets a function that adds and counts rows."""
    attempt = run.start.attempt
    token = run.start.token
    stage = plan.stage(attempt.stage)
    side = SidePartitions(plan, run.start, task)
    with BatchWriter(
        scratch_dir=Path(run.scratch),
        path=block_path(Path(run.directory, "blocks"), attempt, token),
        attempt=attempt,
        token=token,
        partitions=stage.batch_partitions,
        plan=stage.shuffle,
        progress=task.progress,
    ) as writer:
        fill(lambda results: sum(writer.add(partition, batch) for partition, batch in results), side)
        side_partitions, has_side_rows = side.partitions()
        summary = NO_ROWS
        if has_side_rows or not writer.empty:
            summary = writer.finish(tally, input_digest, side_partitions)
    stopwatch.moved("write", summary.bytes)
    counters, notes = tally()
    return MapDone(
        attempt=attempt,
        token=token,
        digest=summary.digest,
        rows=summary.rows,
        bytes=summary.bytes,
        counters=counters,
        notes=notes,
        input_digest=input_digest,
        weights=summary.weights,
    )
