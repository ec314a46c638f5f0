"""Applies the options `resume` and `checkpoint` to a submission.

They determine where the job saves the output of its finished tasks, and whether it reuses that of an earlier run.
`engine/resume` decides which tasks can be reused.
"""

import os
from typing import TYPE_CHECKING

import msgspec

from jobrunner.commit.file_systems import check_file_system
from jobrunner.engine.planner.request import JobRequest
from jobrunner.support.errors import SpecError
from jobrunner.support.settings.structs import Settings
from jobrunner.support.spelling import option

if TYPE_CHECKING:
    from jobrunner.engine.resume.submitter.resumption import FindStores, Resumption


def find_resumption(request: JobRequest, output: str, settings: Settings, stores: "FindStores | None") -> "Resumption":
    """Check the checkpoint, and look for finished work."""
    from jobrunner.engine.resume.submitter.resumption import ClusterStores, Resumption, check_checkpoint, scope_for

    options = request.options
    if request.limit and (options["resume"] or options["checkpoint"]):
        raise SpecError(f"{option('limit')} cannot be combined with {option('resume')} or {option('checkpoint')}")
    if options["ignore_code_changes"] and not options["resume"]:
        raise SpecError(f"{option('ignore_code_changes', True)} needs {option('resume', True)}")
    retention = settings.resume
    if request.limit:
        # This run reads only the first records, so no later run can reuse its work.
        retention = msgspec.structs.replace(retention, bytes_max=0)
    checkpoint = ""
    if options["checkpoint"]:
        checkpoint = check_checkpoint(os.fspath(options["checkpoint"]), output)
        check_file_system(checkpoint, settings.output, role="checkpoint")
    is_resuming = bool(options["resume"])
    work = None
    # A run that does not resume only says what it could have reused, which is worth a look for the user's functions.
    has_functions = next(request.graph.user_functions(), None) is not None
    if stores and (is_resuming or (has_functions and (retention.bytes_max or checkpoint))):
        work = stores(request.user, output, is_resuming)
    if work is None and (is_resuming or checkpoint):
        work = ClusterStores()
    # The name prefix under which resumable work is stored.
    scope = scope_for(request.user, output, request.name)
    return Resumption(
        scope, retention, checkpoint, work, is_resuming=is_resuming, ignores_code=options["ignore_code_changes"]
    )
