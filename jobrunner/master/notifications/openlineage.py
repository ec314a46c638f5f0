"""OpenLineage run events, which report a job's inputs and outputs to data catalogs.

Source: OpenLineage 2-0-2 (openlineage.io/spec). Field names and order follow the specification.
"""

import uuid
from urllib.parse import unquote

import jobrunner
from jobrunner.data.storage.urls import is_database_url, is_local
from jobrunner.master.notifications.outbox import Notification
from jobrunner.protocol.status import JobStatus
from jobrunner.support.ids import job_number
from jobrunner.support.system.clock import rfc3339

_SPEC = "https://openlineage.io/spec"
PRODUCER = f"urn:jobrunner:{jobrunner.__version__}"
_EVENT_TYPES = {"running": "START", "committed": "COMPLETE", "failed": "FAIL", "killed": "ABORT"}
_SCHEMES = {"s3": "s3", "gs": "gs", "abfs": "abfss"}  # Maps our object store schemes to those of the specification.


def run_event(
    notification: Notification, status: JobStatus, namespace: str, *, output_table: str = ""
) -> dict[str, object]:
    """Build the event for a job that has started or finished. Only committed jobs report output statistics."""
    run_facets = {}
    if notification.event == "failed" and status.error is not None:
        error = _facet("ErrorMessageRunFacet", "1-0-1", message=status.error.message, programmingLanguage="PYTHON")
        if status.error.traceback is not None:
            error["stackTrace"] = status.error.traceback
        run_facets["errorMessage"] = error

    job_type = _facet("JobTypeJobFacet", "2-0-4", processingType="BATCH", integration="JOBRUNNER", jobType="JOB")
    output = dataset(output_table or status.output)
    if notification.event == "committed":
        totals = {"rowCount": status.written.records, "size": status.written.bytes, "fileCount": status.written.files}
        output["outputFacets"] = {"outputStatistics": _facet("OutputStatisticsOutputDatasetFacet", "1-0-2", **totals)}

    return {
        "eventType": _EVENT_TYPES[notification.event],
        "eventTime": rfc3339(notification.at_ms),
        "run": {"runId": str(uuid.UUID(int=job_number(status.id))), "facets": run_facets},
        "job": {"namespace": namespace, "name": status.name, "facets": {"jobType": job_type}},
        "inputs": [dataset(url) for url in status.sources if _is_dataset(url)],
        "outputs": [output],
        "producer": PRODUCER,
        "schemaURL": f"{_SPEC}/2-0-2/OpenLineage.json#/$defs/RunEvent",
    }


def _facet(name: str, version: str, **fields: object) -> dict[str, object]:
    """Return a facet, which is a group of fields with its own schema."""
    return {"_schemaURL": f"{_SPEC}/facets/{version}/{name}.json#/$defs/{name}", "_producer": PRODUCER, **fields}


def _is_dataset(source: str) -> bool:
    """Return False for an input without a location, such as a query or items, which a catalog would take for a file."""
    if is_database_url(source):
        return "#" in source
    return source.startswith("/") or not is_local(source)


def dataset(url: str) -> dict[str, object]:
    """Convert a canonical URL to a dataset, following the naming conventions that other tools use."""
    if is_local(url):
        return {"namespace": "file", "name": url}
    scheme, _, rest = url.partition("://")
    host, slash, path = rest.partition("/")
    if scheme == "postgresql":
        database, _, table = path.rpartition("#")
        return {"namespace": f"postgres://{host}", "name": unquote(f"{database}.{table}")}
    # The conventions omit SQLite.
    if scheme == "sqlite":
        database, _, table = url.rpartition("#")
        return {"namespace": database, "name": unquote(table)}
    if scheme not in _SCHEMES:
        # File system paths start with a slash.
        path = slash + path
    return {"namespace": f"{_SCHEMES.get(scheme, scheme)}://{host}", "name": path or "/"}
