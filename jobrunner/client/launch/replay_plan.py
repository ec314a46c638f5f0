"""The plan with which `jobrunner replay` runs an attempt: optionally with new code, and reusing upstream tasks."""

import contextlib
from collections.abc import Iterable

from msgspec.structs import replace

from jobrunner.data.formats.registry import describe_format
from jobrunner.engine.graph.stages import JobGraph, Source
from jobrunner.engine.planner.plan import JobPlan
from jobrunner.engine.resume.matching import History
from jobrunner.engine.resume.stores import WorkStore, checkpoint_store, new_id
from jobrunner.engine.resume.submitter.job_fingerprints import JobCodeFingerprints
from jobrunner.engine.resume.submitter.resumption import with_reusable
from jobrunner.engine.shipping.bundle import open_code, pack_code
from jobrunner.engine.shipping.packing.pickling import pack_job, snapshot_of
from jobrunner.support.errors import JobrunnerError, SpecError
from jobrunner.support.ids import AttemptId
from jobrunner.support.spec.plan_values import InputPlan


def plan_replay(
    plan: JobPlan, code: bytes, attempt: AttemptId, stores: Iterable[WorkStore], job: JobGraph | None
) -> tuple[JobPlan, bytes]:
    """Return the plan and the code bundle for a replay. The replay saves no task output for a later `resume`.

    With `job`, its functions replace the submitted ones. Raises SpecError if it does not fit the plan.
    """
    history = None
    if plan.stage(attempt.stage).edges:
        # The records of finished tasks, whose output the attempt can read.
        history = _history(plan, stores)
    if job is not None:
        plan, code = _with_code(plan, code, job.compiled(reducers=plan.given_reducers), history)
    if plan.resume is None:
        return plan, code
    if history is not None:
        plan, _ = with_reusable(plan, history)
    assert plan.resume is not None
    reusable = {name: tasks for name, tasks in plan.resume.reusable.items() if history and name != attempt.stage}
    resume = replace(plan.resume, bytes_max=0, checkpoint="", reusable=reusable, may_repeat_calls=True)
    return replace(plan, resume=resume), code


def _history(plan: JobPlan, stores: Iterable[WorkStore]) -> History | None:
    if plan.resume is None:
        return None
    history = History(plan.resume.lineage)
    if plan.resume.checkpoint:
        stores = [*stores, checkpoint_store(plan.resume.checkpoint, plan.resume.checkpoint_key)]
    for store in stores:
        # Tasks whose work cannot be read run again.
        with contextlib.suppress(OSError, JobrunnerError):
            history.add(store)
    if not history.runs:
        return None
    history.discard_replaced_tasks()
    return history


def _with_code(plan: JobPlan, code: bytes, job: JobGraph, history: History | None) -> tuple[JobPlan, bytes]:
    for aspect, actual, expected in (
        ("stages", [stage.name for stage in job.stages], [stage.name for stage in plan.stages if not stage.is_side]),
        ("named outputs", list(job.named_outputs), list(plan.named_outputs)),
        ("input formats", _format_names(job.sources), _format_names(plan.sources)),
    ):
        if actual != expected:
            submitted = f"the submitted job has {', '.join(expected) or 'none'}"
            raise SpecError(f"the job in --code has the {aspect} {', '.join(actual) or 'none'}, but {submitted}")
    # Keep the submitted files, archives and requirements, since they may have come from the command line.
    job = replace(job, files=(), archives=(), requirements=(), env=())
    submitted_code = open_code(code)
    # The new code and the global values that it uses.
    snapshot = snapshot_of(job)
    bundle = open_code(pack_job(job, snapshot=snapshot, in_place=True))
    code = pack_code(replace(bundle, files=submitted_code.files, requirements=submitted_code.requirements, versions={}))
    if plan.resume is not None:
        resume = replace(plan.resume, run=new_id())
        # So that changed stages run again.
        plan = JobCodeFingerprints(job, snapshot, code).added_to(plan, resume, history)
    return plan, code


def _format_names(sources: Iterable[Source | InputPlan]) -> list[str]:
    return [describe_format(source.format)["type"] for source in sources]
