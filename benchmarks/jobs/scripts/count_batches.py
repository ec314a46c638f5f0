"""A word count with Arrow's kernels."""

import pyarrow as pa
import pyarrow.compute as pc

from jobrunner import Count, Job, batch


@batch
def words(lines):
    return pa.table({"key": pc.list_flatten(pc.ascii_split_whitespace(lines["line"]))})


job = Job(map=words, reduce=Count())
