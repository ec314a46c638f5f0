"""The check for an earlier run with the same `job_id`, called the job's key. It precedes all other checks.

    finish the key's interrupted commit ──► clean up leftovers ─► is the key committed? ─► no: plan the job
                                                                                        └► yes: IdleRun

This check only saves work. Safety comes from the committers, which refuse to publish a key a second time.
"""

import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

from jobrunner.client.submission.idle_runs import IdleRun
from jobrunner.client.submission.job_keys import has_params_of
from jobrunner.client.submission.output_choice import choose_output
from jobrunner.client.submission.planning_lock import planning_lock
from jobrunner.client.submission.work_digests import with_work
from jobrunner.data.formats.inputs import FileInputFormat
from jobrunner.data.formats.source_kinds import listing_options
from jobrunner.data.storage.filesystem import preload, storage_errors
from jobrunner.data.storage.listing import list_inputs
from jobrunner.data.storage.planning_cache import clear_planning_cache, planning_cache_scope
from jobrunner.data.storage.traffic import BackgroundCall, traffic
from jobrunner.data.storage.urls import is_object_store, shown_url
from jobrunner.engine.planner.request import JobRequest
from jobrunner.protocol.run_report import Commit, as_repeat
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import JobId
from jobrunner.support.settings.structs import Settings
from jobrunner.support.spec.params import sets_in

logger = logging.getLogger(__name__)


@contextmanager
def unless_repeated(
    request: JobRequest, settings: Settings, is_active: Callable[[JobId], bool] = lambda job: False
) -> Iterator[JobRequest]:
    """Finish or delete what earlier runs have left at the output, and enter the block that plans the job.

    The block gets the request with its complete key. Raises IdleRun if that key is committed, and SpecError if a
    different job has committed it. The files of jobs for which `is_active` is true are left alone.
    """
    from jobrunner.client.submission.leftovers import clean_up_leftovers

    with traffic.planning(), planning_cache_scope(), ExitStack() as prefetch_calls:
        commit = _find_commit(request, settings)
        if commit is None and is_object_store(request.output) and not request.graph.is_incremental:
            _prefetch_for_planning(request, settings, prefetch_calls)
        graph = request.graph
        clean_up_leftovers(
            request.output,
            request.job,
            settings,
            is_active,
            format=graph.output_format,
            is_single_file=graph.is_single_file,
        )
        request = with_work(request, settings)
        _raise_if_committed(request, commit)
        try:
            yield request
        except SpecError, IdleRun:
            # Another run may have committed meanwhile, and so created the output.
            clear_planning_cache()
            _raise_if_committed(request, _find_commit(request, settings))
            raise


def _prefetch_for_planning(request: JobRequest, settings: Settings, stack: ExitStack) -> None:
    """Start in parallel the requests that planning would make in sequence. Their results go to `planning_cache`."""
    committer, output_request = choose_output(request, settings)
    preload([request.output, *output_request.input.files])
    for call in committer.prefetch_calls(output_request):
        stack.enter_context(BackgroundCall(call))
    for urls, format in request.sources():
        if isinstance(format, FileInputFormat) and all(map(is_object_store, urls)):
            # Do not wait for this call on exit, so that a slow listing cannot delay an error.
            BackgroundCall(partial(list_inputs, urls, listing_options(format)))


def locate_output(request: JobRequest, settings: Settings) -> str:
    """Return the canonical URL of a request's output, without checking that it can be written. Raises SpecError."""
    committer, output_request = choose_output(request, settings)
    return committer.locate(output_request)


@planning_lock()  # Only one thread of a process may plan at a time.
def _find_commit(request: JobRequest, settings: Settings) -> Commit | None:
    if request.key is None:
        return None
    committer, output_request = choose_output(request, settings)
    with storage_errors(f"output: cannot look for the job_id at {request.output}", brief=True):
        return committer.find_commit(output_request, request.key.text)


def _raise_if_committed(request: JobRequest, commit: Commit | None) -> None:
    key = request.key
    if key is None or commit is None:
        return
    report = commit.report
    earlier_key = commit.key or key
    committed = f"job_id: {key.text!r} was committed to {shown_url(report.output)} by job {report.committed_by}"
    advice = "give the same ones to repeat that job, or another job_id for different work"
    if key.inputs != earlier_key.inputs:
        raise SpecError(f"{committed} with other input paths; {advice}")
    if key.params != earlier_key.params and not has_params_of(request, earlier_key):
        if any(map(sets_in, request.params.values())):
            # Not all orders of a large set can be tried, and a new job_id would load the same rows twice.
            advice += (
                ". If jobrunner 0.1.0 ran that job, it may be the same: a large set of its params cannot be compared"
            )
        raise SpecError(f"{committed} with other parameters, or another limit; {advice}")
    if difference := key.other_work_than(earlier_key):
        raise SpecError(f"{committed} with {difference}; {advice}")
    if key.code_digest != earlier_key.code_digest:
        logger.warning("job_id %r was committed with other code; the current code has not run", key.text)
    raise IdleRun(request, as_repeat(report))
