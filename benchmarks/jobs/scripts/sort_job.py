"""A sort of lines."""

import pyarrow as pa

from jobrunner import Identity, Job, TotalOrder, batch


@batch
def line_as_key(lines):
    return pa.table({"key": lines["line"], "value": pa.nulls(len(lines))})


job = Job(map=line_as_key, reduce=Identity(), partition=TotalOrder(), output_format="lines")
