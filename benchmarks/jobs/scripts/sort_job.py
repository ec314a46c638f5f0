"""A sort of lines."""

import pyarrow as pa

from jobrunner import Each, Job, TotalOrder, batch


@batch
def line_as_key(lines):
    return pa.table({"key": lines["line"], "value": pa.nulls(len(lines))})


job = Job(map=line_as_key, reduce=Each(), partition=TotalOrder(), output_format="lines")
