"""jobrunner: fault-tolerant batch jobs in Python, with complete, exactly-once output even if processes die.

A `Dataset` starts at a source, such as `read_csv`, `read_parquet`, `read_delta`, `from_items` or `from_arrow`:

    import jobrunner as jr

    jr.read_csv("orders/").groupby("day").aggregate(total=jr.Sum("cents")).write_parquet("totals")

A `Job` takes map and reduce functions directly:

    def words(line: str):
        for word in line.split():
            yield word, 1

    jr.Job(map=words, reduce=jr.Sum()).run(input="books/", output="counts")

Both run on this machine, unless `configure` or `RunOptions` name Ray or a cluster. `open_output` reads their results.
Workers import your script, so put its side effects under `if __name__ == "__main__":`.
"""

import importlib

from jobrunner.support import window_hook as _window_hook

# Avoids the slow import of `typing`, which the CLI would pay twice when it re-executes itself.
TYPE_CHECKING = False

# At run time, `__getattr__` imports each name on first use, so that `import jobrunner` is fast.
if TYPE_CHECKING:
    from jobrunner.client.configuration import configure
    from jobrunner.client.job import Input, Job, Step
    from jobrunner.client.remote.async_client import AsyncClient
    from jobrunner.client.remote.client import Client
    from jobrunner.client.remote.handle import JobHandle, JobResult
    from jobrunner.client.remote.locks import AsyncLock, Lock
    from jobrunner.commit.open_output import open_output
    from jobrunner.commit.reader import Output
    from jobrunner.connectors.avro.format import Avro
    from jobrunner.connectors.database.format import Database
    from jobrunner.connectors.delta.format import Delta
    from jobrunner.connectors.iceberg.format import Iceberg
    from jobrunner.connectors.orc.format import Orc
    from jobrunner.connectors.sequence_file import SequenceFile
    from jobrunner.connectors.warc.format import Warc
    from jobrunner.data.formats.binary.fixed_length import FixedLength
    from jobrunner.data.formats.binary.whole_files import File, Files
    from jobrunner.data.formats.inputs import FileInputFormat, InputFormat
    from jobrunner.data.formats.outputs import OutputFormat, RecordWriter, RowWriter
    from jobrunner.data.formats.read_context import ByteRange, InputSplit, ReadContext
    from jobrunner.data.formats.record_reader import RecordReader
    from jobrunner.data.formats.tabular.arrow_ipc import Arrow
    from jobrunner.data.formats.tabular.parquet import Parquet
    from jobrunner.data.formats.textual.csv import Csv
    from jobrunner.data.formats.textual.jsonl import JsonLines
    from jobrunner.data.formats.textual.text import Text
    from jobrunner.dataset.api.dataset import Dataset, GroupedDataset
    from jobrunner.dataset.api.sources import (
        from_arrow,
        from_items,
        read,
        read_csv,
        read_database,
        read_delta,
        read_files,
        read_iceberg,
        read_json,
        read_parquet,
        read_text,
    )
    from jobrunner.dataset.expressions.tree import (
        Expression,
        WindowFunction,
        coalesce,
        col,
        concat_list,
        concat_str,
        dense_rank,
        from_epoch,
        lit,
        max_horizontal,
        min_horizontal,
        rank,
        row_number,
        struct,
        when,
    )
    from jobrunner.dataset.expressions.user_functions import apply
    from jobrunner.engine.functions.aggregate import Aggregate
    from jobrunner.engine.functions.context import counter, named_output, param
    from jobrunner.engine.functions.decorators import batch, whole_split
    from jobrunner.engine.functions.reducers import (
        Collect,
        Count,
        CountDistinct,
        First,
        Identity,
        Max,
        Mean,
        Min,
        Quantile,
        Std,
        Sum,
        TopK,
    )
    from jobrunner.engine.functions.task_context import task
    from jobrunner.engine.functions.total_order import TotalOrder
    from jobrunner.lakehouse.commit.compaction import CompactionReport, compact
    from jobrunner.protocol.run_options import RunOptions
    from jobrunner.protocol.run_report import RunReport
    from jobrunner.support.errors import (
        ClusterUnavailable,
        CorruptData,
        JobKilled,
        JobrunnerError,
        LockBusy,
        LockInDoubt,
        LockLost,
        NonRetryableError,
        OutcomeUnknown,
        OutputBusy,
        RequestRefused,
        RevisionCompacted,
        SpecError,
        TaskError,
        UnknownJob,
    )

# pyproject.toml reads the version from here.
__version__ = "0.3.0"

__all__ = [
    "Aggregate", "Arrow", "AsyncClient", "AsyncLock", "Avro", "ByteRange", "Client", "ClusterUnavailable", "Collect",
    "CompactionReport", "CorruptData", "Count", "CountDistinct", "Csv", "Database", "Dataset", "Delta", "Expression",
    "File", "FileInputFormat", "Files", "First", "FixedLength", "GroupedDataset", "Iceberg", "Identity", "Input",
    "InputFormat", "InputSplit", "Job", "JobHandle", "JobKilled", "JobResult", "JobrunnerError", "JsonLines", "Lock",
    "LockBusy", "LockInDoubt", "LockLost", "Max", "Mean", "Min", "NonRetryableError", "Orc", "OutcomeUnknown", "Output",
    "OutputBusy", "OutputFormat", "Parquet", "Quantile", "ReadContext", "RecordReader", "RecordWriter",
    "RequestRefused", "RevisionCompacted", "RowWriter", "RunOptions", "RunReport", "SequenceFile", "SpecError", "Std",
    "Step", "Sum", "TaskError", "Text", "TopK", "TotalOrder", "UnknownJob", "Warc", "apply", "batch", "coalesce", "col",
    "compact", "concat_list", "concat_str", "configure", "counter", "dense_rank", "from_arrow", "from_epoch",
    "from_items", "lit", "max_horizontal", "min_horizontal", "named_output", "open_output", "param", "rank", "read",
    "read_csv", "read_database", "read_delta", "read_files", "read_iceberg", "read_json", "read_parquet", "read_text",
    "row_number", "struct", "task", "when", "whole_split",
]  # fmt: skip

_NAMES_BY_MODULE = {
    "jobrunner.client.configuration": ("configure",),
    "jobrunner.protocol.run_options": ("RunOptions",),
    "jobrunner.client.remote.async_client": ("AsyncClient",),
    "jobrunner.client.remote.client": ("Client",),
    "jobrunner.client.remote.handle": ("JobHandle", "JobResult"),
    "jobrunner.protocol.run_report": ("RunReport",),
    "jobrunner.client.job": ("Input", "Job", "Step"),
    "jobrunner.client.remote.locks": ("AsyncLock", "Lock"),
    "jobrunner.lakehouse.commit.compaction": ("CompactionReport", "compact"),
    "jobrunner.commit.open_output": ("open_output",),
    "jobrunner.commit.reader": ("Output",),
    "jobrunner.dataset.api.dataset": ("Dataset", "GroupedDataset"),
    "jobrunner.dataset.api.sources": (
        "from_arrow", "from_items", "read", "read_csv", "read_database", "read_delta", "read_files", "read_iceberg",
        "read_json", "read_parquet", "read_text",
    ),
    "jobrunner.support.errors": (
        "ClusterUnavailable", "CorruptData", "JobKilled", "JobrunnerError", "LockBusy", "LockInDoubt", "LockLost",
        "NonRetryableError", "OutcomeUnknown", "OutputBusy", "RequestRefused", "RevisionCompacted", "SpecError",
        "TaskError", "UnknownJob",
    ),
    "jobrunner.dataset.expressions.tree": (
        "Expression", "coalesce", "col", "concat_list", "concat_str", "dense_rank", "from_epoch", "lit",
        "max_horizontal", "min_horizontal", "rank", "row_number", "struct", "when",
    ),
    "jobrunner.dataset.expressions.user_functions": ("apply",),
    "jobrunner.engine.functions.decorators": ("batch", "whole_split"),
    "jobrunner.engine.functions.reducers": (
        "Collect", "Count", "CountDistinct", "First", "Identity", "Max", "Mean", "Min", "Quantile", "Std", "Sum",
        "TopK",
    ),
    "jobrunner.engine.functions.total_order": ("TotalOrder",),
    "jobrunner.data.formats.tabular.arrow_ipc": ("Arrow",),
    "jobrunner.connectors.avro.format": ("Avro",),
    "jobrunner.data.formats.textual.csv": ("Csv",),
    "jobrunner.data.formats.binary.fixed_length": ("FixedLength",),
    "jobrunner.connectors.database.format": ("Database",),
    "jobrunner.data.formats.inputs": ("FileInputFormat", "InputFormat"),
    "jobrunner.data.formats.read_context": ("ByteRange", "InputSplit", "ReadContext"),
    "jobrunner.data.formats.record_reader": ("RecordReader",),
    "jobrunner.data.formats.textual.jsonl": ("JsonLines",),
    "jobrunner.connectors.delta.format": ("Delta",),
    "jobrunner.connectors.iceberg.format": ("Iceberg",),
    "jobrunner.connectors.orc.format": ("Orc",),
    "jobrunner.data.formats.outputs": ("OutputFormat", "RecordWriter", "RowWriter"),
    "jobrunner.data.formats.tabular.parquet": ("Parquet",),
    "jobrunner.connectors.sequence_file": ("SequenceFile",),
    "jobrunner.data.formats.textual.text": ("Text",),
    "jobrunner.connectors.warc.format": ("Warc",),
    "jobrunner.data.formats.binary.whole_files": ("File", "Files"),
    "jobrunner.engine.functions.aggregate": ("Aggregate",),
    "jobrunner.engine.functions.context": ("counter", "named_output", "param"),
    "jobrunner.engine.functions.task_context": ("task",),
}  # fmt: skip
_MODULE_BY_NAME = {name: module for module, names in _NAMES_BY_MODULE.items() for name in names}


# A type checker would otherwise accept any attribute.
if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        if name not in _MODULE_BY_NAME:
            from jobrunner.support.expression_advice import top_level_advice

            advice = top_level_advice(name, _MODULE_BY_NAME)
            raise AttributeError(f"module 'jobrunner' has no attribute {name!r}; {advice}")

        from jobrunner.support.system.imports import fast_imports

        with fast_imports():
            value = getattr(importlib.import_module(_MODULE_BY_NAME[name]), name)
        # Cache it, so that later lookups bypass __getattr__.
        globals()[name] = value
        return value


def __dir__() -> list[str]:
    return [*__all__, "__version__"]


def _window_function(reducer_class: type, field: object) -> "WindowFunction":
    expressions = importlib.import_module(_MODULE_BY_NAME["col"])
    function: WindowFunction = expressions.reducer_function(reducer_class, field)
    return function


_window_hook.function_for = _window_function
