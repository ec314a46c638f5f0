"""JobRequest: one run of a stage graph. `client.submission.requests.make_request` validates and creates it."""

from collections.abc import Iterator
from typing import TYPE_CHECKING, cast

import msgspec
from msgspec.structs import replace

from jobrunner.data.formats.inputs import InputFormat
from jobrunner.data.formats.outputs import DatabaseFormat, TransactionalFormat
from jobrunner.engine.graph.stages import JobGraph
from jobrunner.support.ids import JobId
from jobrunner.support.settings.structs import Settings
from jobrunner.support.spec.job_key import JobKey
from jobrunner.support.spec.plan_values import FileMode

if TYPE_CHECKING:
    from jobrunner.protocol.run_options import SubmitOptions
    from jobrunner.support.spec.params import Params


class JobRequest(msgspec.Struct, frozen=True, kw_only=True):
    """One run of a job: its graph, its validated options, and the values that are derived from both."""

    graph: JobGraph  # As this run executes it: the options `input` and `items` have replaced the job's own sources.
    options: "SubmitOptions"  # Complete: an option that was not given has its default.
    job: JobId  # New for each run.
    key: JobKey | None = None  # Set if the option `job_id` is given.
    name: str
    input: tuple[tuple[str, ...], ...]  # The URLs of each source.
    output: str
    user: str
    command: str  # Displayed by `status`, so it has no secrets.
    is_printed: bool = False  # The output is temporary: the caller prints or returns its records.
    is_preview: bool = False  # One task in the submitter reads the whole input in order, and stops at a limit.
    is_read_here: bool = False  # The submitter runs the tasks, so splits need not carry a table from its memory.

    def sources(self) -> Iterator[tuple[tuple[str, ...], InputFormat]]:
        for urls, source in zip(self.input, self.graph.sources, strict=True):
            yield urls, source.format

    def output_table(self) -> str:
        """Return the full URL of the output if it is a table in a database, or else "". Raises SpecError."""
        format = self.graph.output_format
        return format._resolved_url(self.output) if isinstance(format, DatabaseFormat) else ""

    @property
    def params(self) -> "Params":
        params: Params = self.options["params"] or {}  # type: ignore[assignment]  # Validation has converted the values.
        return params

    @property
    def mode(self) -> str:
        """The mode of the write, for a table or for files."""
        format = self.graph.output_format
        return format.mode if isinstance(format, TransactionalFormat) else self.file_mode

    @property
    def file_mode(self) -> FileMode:
        """The option `mode` for an output of files. For a table it is "error", because its format holds the mode."""
        if isinstance(self.graph.output_format, TransactionalFormat):
            return "error"
        return cast(FileMode, self.options["mode"])

    @property
    def limit(self) -> int:
        """The number of records that a trial run reads from each source, or 0 for a full run."""
        return self.options["limit"] or 0


def job_settings(graph: JobGraph, settings: Settings) -> Settings:
    """Return the settings with the values that the job itself sets."""
    overrides = dict(graph.settings)
    if graph.resources.memory_bytes:
        overrides["attempt.memory_bytes"] = graph.resources.memory_bytes
    for key, value in overrides.items():
        section_name, _, name = key.partition(".")
        section = replace(getattr(settings, section_name), **{name: value})
        settings = replace(settings, **{section_name: section})
    return settings
