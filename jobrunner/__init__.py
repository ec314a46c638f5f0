"""jobrunner: fault-tolerant batch jobs in Python, with complete, exactly-once output even if processes die.

    from jobrunner import Job, Sum

    def words(line: str):
        for word in line.split():
            yield word, 1

    job = Job(map=words, reduce=Sum())

`jobrunner run wordcount.py books/ --output out` runs this job locally, with its own masters and worker.
`job.run(input="books/", output="out")` does the same from Python. `Client` submits jobs to a running cluster.

    cli ► api ► planner ► [ masters: one shared log ] ► workers ► shuffle ► commit ► output

Public names are imported lazily, so `import jobrunner` is fast.
"""

import importlib

TYPE_CHECKING = False  # The command imports this module twice (see system/hash_seed.py), and `typing` is slow.

if TYPE_CHECKING:
    from jobrunner.api.job import Input, Job, Step
    from jobrunner.client.async_client import AsyncClient
    from jobrunner.client.client import Client
    from jobrunner.client.handle import JobHandle, JobResult
    from jobrunner.client.locks import AsyncLock, Lock
    from jobrunner.commit.opening import open_output
    from jobrunner.commit.reader import Output
    from jobrunner.dataset.dataset import Dataset, GroupedDataset
    from jobrunner.dataset.sources import (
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
    from jobrunner.errors import (
        Compacted,
        CorruptData,
        Fatal,
        JobKilled,
        JobrunnerError,
        LockBusy,
        LockInDoubt,
        LockLost,
        OutputBusy,
        Refused,
        SpecError,
        TaskError,
        Unavailable,
        Unknown,
        UnknownJob,
    )
    from jobrunner.expressions.tree import Expression, apply, coalesce, col, lit, when
    from jobrunner.formats.binary.fixed import Records
    from jobrunner.formats.binary.sequence import SequenceFile
    from jobrunner.formats.binary.warc import Warc
    from jobrunner.formats.binary.whole_files import File, Files
    from jobrunner.formats.database.format import Database
    from jobrunner.formats.inputs import ByteRange, FileInputFormat, InputFormat, InputSplit, ReadContext, RecordReader
    from jobrunner.formats.lakehouse.formats import Delta, Iceberg
    from jobrunner.formats.outputs import OutputFormat, RecordWriter, RowWriter
    from jobrunner.formats.tabular.arrow_ipc import Arrow
    from jobrunner.formats.tabular.avro import Avro
    from jobrunner.formats.tabular.orc import Orc
    from jobrunner.formats.tabular.parquet import Parquet
    from jobrunner.formats.textual.csv import Csv
    from jobrunner.formats.textual.jsonl import JsonLines
    from jobrunner.formats.textual.text import Text
    from jobrunner.functions.context import counter, named_output, param, task
    from jobrunner.functions.decorators import batch, whole_split
    from jobrunner.functions.reducers import Collect, Count, Distinct, Each, First, Max, Mean, Min, Quantile, Sum, TopK
    from jobrunner.functions.total_order import TotalOrder
    from jobrunner.protocol.run_report import RunReport
    from jobrunner.shuffle.kernels.words import count_words, split_words

__version__ = "0.1.0"  # pyproject.toml reads the version from here.

__all__ = [
    "Arrow", "AsyncClient", "AsyncLock", "Avro", "ByteRange", "Client", "Collect", "Compacted", "CorruptData", "Count",
    "Csv", "Database", "Dataset", "Delta", "Distinct", "Each", "Expression", "Fatal", "File", "FileInputFormat",
    "Files", "First", "GroupedDataset", "Iceberg", "Input", "InputFormat", "InputSplit", "Job", "JobHandle",
    "JobKilled", "JobResult", "JobrunnerError", "JsonLines", "Lock", "LockBusy", "LockInDoubt", "LockLost", "Max",
    "Mean", "Min", "Orc", "Output", "OutputBusy", "OutputFormat", "Parquet", "Quantile", "ReadContext", "RecordReader",
    "RecordWriter", "Records", "Refused", "RowWriter", "RunReport", "SequenceFile", "SpecError", "Step", "Sum",
    "TaskError", "Text", "TopK", "TotalOrder", "Unavailable", "Unknown", "UnknownJob", "Warc", "apply", "batch",
    "coalesce", "col", "count_words", "counter", "from_arrow", "from_items", "lit", "named_output", "open_output",
    "param", "read", "read_csv", "read_database", "read_delta", "read_files", "read_iceberg", "read_json",
    "read_parquet", "read_text", "split_words", "task", "when", "whole_split",
]  # fmt: skip

_HOMES = {
    "jobrunner.client.async_client": ("AsyncClient",),
    "jobrunner.client.client": ("Client",),
    "jobrunner.client.handle": ("JobHandle", "JobResult"),
    "jobrunner.protocol.run_report": ("RunReport",),
    "jobrunner.api.job": ("Input", "Job", "Step"),
    "jobrunner.client.locks": ("AsyncLock", "Lock"),
    "jobrunner.commit.opening": ("open_output",),
    "jobrunner.commit.reader": ("Output",),
    "jobrunner.dataset.dataset": ("Dataset", "GroupedDataset"),
    "jobrunner.dataset.sources": (
        "from_arrow", "from_items", "read", "read_csv", "read_database", "read_delta", "read_files", "read_iceberg",
        "read_json", "read_parquet", "read_text",
    ),
    "jobrunner.errors": (
        "Compacted", "CorruptData", "Fatal", "JobKilled", "JobrunnerError", "LockBusy", "LockInDoubt", "LockLost",
        "OutputBusy", "Refused", "SpecError", "TaskError", "Unavailable", "Unknown", "UnknownJob",
    ),
    "jobrunner.expressions.tree": ("Expression", "apply", "coalesce", "col", "lit", "when"),
    "jobrunner.functions.decorators": ("batch", "whole_split"),
    "jobrunner.functions.reducers": (
        "Collect", "Count", "Distinct", "Each", "First", "Max", "Mean", "Min", "Quantile", "Sum", "TopK",
    ),
    "jobrunner.functions.total_order": ("TotalOrder",),
    "jobrunner.formats.tabular.arrow_ipc": ("Arrow",),
    "jobrunner.formats.tabular.avro": ("Avro",),
    "jobrunner.formats.textual.csv": ("Csv",),
    "jobrunner.formats.binary.fixed": ("Records",),
    "jobrunner.formats.database.format": ("Database",),
    "jobrunner.formats.inputs": (
        "ByteRange", "FileInputFormat", "InputFormat", "InputSplit", "ReadContext", "RecordReader",
    ),
    "jobrunner.formats.textual.jsonl": ("JsonLines",),
    "jobrunner.formats.lakehouse.formats": ("Delta", "Iceberg"),
    "jobrunner.formats.tabular.orc": ("Orc",),
    "jobrunner.formats.outputs": ("OutputFormat", "RecordWriter", "RowWriter"),
    "jobrunner.formats.tabular.parquet": ("Parquet",),
    "jobrunner.formats.binary.sequence": ("SequenceFile",),
    "jobrunner.formats.textual.text": ("Text",),
    "jobrunner.formats.binary.warc": ("Warc",),
    "jobrunner.formats.binary.whole_files": ("File", "Files"),
    "jobrunner.functions.context": ("counter", "named_output", "param", "task"),
    "jobrunner.shuffle.kernels.words": ("count_words", "split_words"),
}  # fmt: skip
_HOME = {name: module for module, names in _HOMES.items() for name in names}


if not TYPE_CHECKING:  # A type checker would otherwise accept any attribute.

    def __getattr__(name: str) -> object:
        if name not in _HOME:
            raise AttributeError(f"module 'jobrunner' has no attribute {name!r}")
        value = getattr(importlib.import_module(_HOME[name]), name)
        globals()[name] = value  # Cache it, so that later lookups bypass __getattr__.
        return value


def __dir__() -> list[str]:
    return [*__all__, "__version__"]
