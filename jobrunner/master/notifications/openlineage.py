"""OpenLineage run events, which report a job's inputs and outputs to data catalogs.

Source: OpenLineage 2-0-2 (openlineage.io/spec). Field names and order follow the specification.
"""

import uuid

import msgspec

import jobrunner
from jobrunner.data.storage.urls import is_local
from jobrunner.master.notifications.outbox import Notification
from jobrunner.protocol.status import JobStatus
from jobrunner.support.ids import job_number
from jobrunner.support.system.clock import rfc3339

_SPEC = "https://openlineage.io/spec"
PRODUCER = f"urn:jobrunner:{jobrunner.__version__}"
_TYPES = {"running": "START", "committed": "COMPLETE", "failed": "FAIL", "killed": "ABORT"}
_STORES = {"s3": "s3", "gs": "gs", "abfs": "abfss"}  # Maps our object store schemes to those of the specification.


class Facet(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True, kw_only=True):
    """Base class of OpenLineage facets. Each facet has its own schema."""

    schema_url: str = msgspec.field(name="_schemaURL")
    producer: str = msgspec.field(name="_producer")


def _facet(name: str, version: str) -> dict[str, str]:
    return {"producer": PRODUCER, "schema_url": f"{_SPEC}/facets/{version}/{name}.json#/$defs/{name}"}


class JobTypeFacet(Facet, frozen=True, kw_only=True):
    processing_type: str
    integration: str
    job_type: str


class ErrorMessageFacet(Facet, frozen=True, kw_only=True):
    message: str
    programming_language: str
    stack_trace: str | None = None


class OutputStatisticsFacet(Facet, frozen=True, kw_only=True):
    row_count: int
    size: int
    file_count: int


class LineageDataset(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    """An input or output dataset. `output_facets` is set only for outputs."""

    namespace: str
    name: str
    output_facets: dict[str, Facet] | None = None


class LineageRun(msgspec.Struct, frozen=True, rename="camel"):
    run_id: str
    facets: dict[str, Facet]


class LineageJob(msgspec.Struct, frozen=True):
    namespace: str
    name: str
    facets: dict[str, Facet]


class RunEvent(msgspec.Struct, frozen=True, rename="camel"):
    event_type: str
    event_time: str
    run: LineageRun
    job: LineageJob
    inputs: list[LineageDataset]
    outputs: list[LineageDataset]
    producer: str = PRODUCER
    schema_url: str = msgspec.field(name="schemaURL", default=f"{_SPEC}/2-0-2/OpenLineage.json#/$defs/RunEvent")


def run_event(notification: Notification, status: JobStatus, namespace: str) -> RunEvent:
    """Build the event for a job that has started or finished. Only committed jobs report output statistics."""
    run: dict[str, Facet] = {}
    if notification.event == "failed" and status.error is not None:
        run["errorMessage"] = ErrorMessageFacet(
            message=status.error.message,
            programming_language="PYTHON",
            stack_trace=status.error.traceback,
            **_facet("ErrorMessageRunFacet", "1-0-1"),
        )
    kind = JobTypeFacet(
        processing_type="BATCH", integration="JOBRUNNER", job_type="JOB", **_facet("JobTypeJobFacet", "2-0-4")
    )
    return RunEvent(
        event_type=_TYPES[notification.event],
        event_time=rfc3339(notification.at_ms),
        run=LineageRun(str(uuid.UUID(int=job_number(status.id))), run),
        job=LineageJob(namespace, status.name, {"jobType": kind}),
        inputs=[dataset(url) for url in status.sources],
        outputs=[_output(notification, status)],
    )


def _output(notification: Notification, status: JobStatus) -> LineageDataset:
    output = dataset(status.output)
    written = status.written
    if notification.event != "committed":
        return output
    statistics = OutputStatisticsFacet(
        row_count=written.records,
        size=written.bytes,
        file_count=written.files,
        **_facet("OutputStatisticsOutputDatasetFacet", "1-0-2"),
    )
    return msgspec.structs.replace(output, output_facets={"outputStatistics": statistics})


def dataset(url: str) -> LineageDataset:
    """Convert a canonical URL to a dataset, following the naming conventions that other tools use."""
    if is_local(url):
        return LineageDataset("file", url)
    scheme, _, rest = url.partition("://")
    host, slash, path = rest.partition("/")
    if scheme not in _STORES:
        path = slash + path  # File system paths start with a slash.
    return LineageDataset(f"{_STORES.get(scheme, scheme)}://{host}", path or "/")
