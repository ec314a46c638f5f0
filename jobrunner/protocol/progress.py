"""The one view of a job's progress. The terminal, `jobrunner status`, REST and the web UI only format it."""

from collections import Counter
from collections.abc import Mapping, Sequence

from jobrunner.protocol.client import EdgeKind, StageSpec, SubmitJob
from jobrunner.protocol.status import FailureReason, JobProgress, StageStatus
from jobrunner.protocol.tally import JobTally
from jobrunner.support.ids import StageName
from jobrunner.support.spec.file_counts import BAD_RECORDS, CACHE_CALLS, CACHE_HITS, RESCANNED, kind_of

_REASONS_SHOWN_MAX = 5


def progress_of(submit: SubmitJob, tally: JobTally, stages: Sequence[StageStatus]) -> JobProgress:
    """Return a job's progress without the time left, which only the masters can estimate."""
    specs = {spec.name: spec for spec in submit.stages}
    expensive = [stage for stage in stages if specs[stage.name].is_expensive]

    # Users pay for the expensive stages, so cheap ones that run beside them must not stand for the job.
    unfinished = [stage for stage in (*expensive, *stages) if stage.done < stage.tasks]
    started = [stage for stage in unfinished if stage.done or stage.running]
    step = None
    if unfinished:
        current = (started or [stage for stage in stages if stage in unfinished])[0]
        step = step_name(submit, current.name)
        rows_done, rows_total = _rows_of(specs[current.name], submit, tally, stages)
    elif expensive:
        rows_done, rows_total = _rows_of(specs[expensive[-1].name], submit, tally, stages)
        rows_total = rows_done
    else:
        rows_done = rows_total = tally.counters.get("input.records", 0) - tally.counters.get(RESCANNED, 0)

    reusing = [stage for stage in expensive or stages if stage.reused]
    return JobProgress(
        step=step,
        rows_done=rows_done,
        rows_total=rows_total,
        failed_rows=tally.counters.get(BAD_RECORDS, 0),
        reasons=commonest_reasons(tally.reasons),
        reused_tasks=sum(stage.reused for stage in reusing),
        reused_of=sum(stage.tasks for stage in reusing),
        cache_hits=tally.counters.get(CACHE_HITS, 0),
        cache_calls=tally.counters.get(CACHE_CALLS, 0),
    )


def step_name(submit: SubmitJob, stage: StageName) -> str:
    return submit.operations.get(stage) or stage


def _rows_of(
    spec: StageSpec, submit: SubmitJob, tally: JobTally, stages: Sequence[StageStatus]
) -> tuple[int, int | None]:
    """Return the rows that a stage's finished tasks have read, and those that all will read, if that is known."""
    if spec.reads_splits:
        return tally.of_stage(spec.name).input_rows, submit.input_rows.get(spec.name)

    done = tally.rows_read.get(spec.name, 0)
    sources = {edge.source for edge in spec.edges if edge.kind is not EdgeKind.BROADCAST}
    parents = [stage for stage in stages if stage.name in sources]
    if spec.reads_extra_partitions or any(parent.done < parent.tasks for parent in parents):
        return done, None
    total = sum(parent.rows or 0 for parent in parents)
    # A split partition makes several tasks read the same rows.
    return min(done, total), total


def commonest_reasons(counts: Mapping[str, int]) -> tuple[FailureReason, ...]:
    """Return the reasons with the most rows, from the counts of `file_counts.count_reason`.

    Messages often quote their row. Those that occur once are therefore merged by their kind, such as ValueError.
    """
    reasons = list[FailureReason]()
    rest_by_kind = Counter[str]()
    examples = dict[str, str]()
    for text, rows in sorted(counts.items()):
        kind = kind_of(text)
        if rows > 1 and text != kind:
            reasons.append(FailureReason(text, rows))
        elif rows > 0:
            rest_by_kind[kind] += rows
            # A bare kind sorts first, and says less than any of its messages.
            if examples.get(kind, kind) == kind:
                examples[kind] = text

    for kind, rows in rest_by_kind.items():
        example = examples[kind]
        reasons.append(FailureReason(example, rows, is_example=rows > counts[example]))
    reasons.sort(key=lambda reason: -reason.rows)
    return tuple(reasons[:_REASONS_SHOWN_MAX])
