"""What a run reports to its caller: its start, each change of its status, and its outcome."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from jobrunner.data.storage.options import DEFAULT_STORAGE, StorageOptions

if TYPE_CHECKING:
    from jobrunner.cluster.embedded import EmbeddedCluster
    from jobrunner.data.formats.outputs import OutputFormat
    from jobrunner.engine.planner.request import JobRequest
    from jobrunner.protocol.status import JobStatus


class RunStart(msgspec.Struct, frozen=True):
    """A job whose tasks are about to run."""

    request: "JobRequest"
    cluster: "EmbeddedCluster | None" = None  # Set if the cluster was started for this job.
    ui_url: str = ""  # The start page of the web UI, if a browser can open it directly.


class Outcome(msgspec.Struct, frozen=True):
    """A job that has ended, and what the user can do next."""

    status: "JobStatus"
    output_format: "OutputFormat | None" = None
    cluster_options: str = ""  # The options with which a command finds the job's cluster, such as "--dir .jobrunner".
    is_resumable: bool = False  # Whether the job's finished work is kept.
    kept_directory: Path | None = None  # The directory of the job's own cluster, if the job did not commit.
    storage: StorageOptions = DEFAULT_STORAGE  # For reading the job's input and output.
    inline_error: BaseException | None = None  # What a task has raised in this process, with its live frames.
    classes: tuple[type, ...] | None = None  # See `BuiltJob`. None if this run has only found another one.


OnStatus = Callable[["JobStatus"], None]
# Returns a context manager that is open while the tasks run. It yields a status callback, or None to skip polling.
Progress = Callable[[RunStart], AbstractContextManager[OnStatus | None]]
