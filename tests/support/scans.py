"""Reading the scans of datasets, in this process and in a job."""

import pyarrow as pa

import jobrunner as jr
from jobrunner.dataset.scans import open_scan, read_head


def scan_of(url, format="parquet"):
    return open_scan(jr.Input(str(url), format), None)


def table_of(scan, columns=None, filters=()):
    """Return all that a stage would read, after checking its schema."""
    if columns is None:
        columns = scan.schema.names
    schema = pa.schema(map(scan.schema.field, columns))
    return pa.Table.from_batches(read_head(scan.narrow(columns, filters)), schema)


def _copy(row):
    yield row


def run_job(narrowed, output, **options):
    job = jr.Job(inputs=[narrowed.input], map=_copy, output_format="jsonl")
    return job.run(output=output, **{"inline": True, **options})


def job_rows(narrowed, output, **options):
    run_job(narrowed, output, **options)
    return list(jr.open_output(output))
