"""Word count with batch functions."""

import pyarrow as pa
import pyarrow.compute as pc

from jobrunner import Count, Job, Sum, batch, count_words, split_words


@batch
def words(lines: pa.RecordBatch) -> pa.RecordBatch:
    return pa.record_batch({"key": split_words(lines["line"])})


@batch
def kernel_words(lines: pa.RecordBatch) -> pa.RecordBatch:
    """Split words using only Arrow kernels."""
    found = pc.list_flatten(pc.utf8_split_whitespace(lines["line"]))
    return pa.record_batch({"key": found.filter(pc.not_equal(found, ""))})


batch_ = Job(map=words, reduce=Count())
batch_kernels = Job(map=kernel_words, reduce=Count())
built_in = Job(map=count_words(), reduce=Sum())
