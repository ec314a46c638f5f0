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
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from jobrunner.api.async_client import AsyncClient
    from jobrunner.api.client import Client
    from jobrunner.api.definition import Input, Step
    from jobrunner.api.handle import JobHandle, JobResult
    from jobrunner.api.job import Job
    from jobrunner.api.locks import AsyncLock, Lock
    from jobrunner.commit.opening import open_output
    from jobrunner.commit.reader import Output
    from jobrunner.dataset.dataset import Dataset, GroupedDataset
    from jobrunner.dataset.sources import from_items, read, read_csv, read_files, read_json, read_parquet, read_text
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
    from jobrunner.formats.arrow_ipc import Arrow
    from jobrunner.formats.avro import Avro
    from jobrunner.formats.csv import Csv
    from jobrunner.formats.fixed import Records
    from jobrunner.formats.inputs import ByteRange, FileInputFormat, InputFormat, InputSplit, ReadContext, RecordReader
    from jobrunner.formats.jsonl import JsonLines
    from jobrunner.formats.lakehouse.formats import Delta, Iceberg
    from jobrunner.formats.orc import Orc
    from jobrunner.formats.outputs import OutputFormat, RecordWriter, RowWriter
    from jobrunner.formats.parquet import Parquet
    from jobrunner.formats.sequence import SequenceFile
    from jobrunner.formats.text import Text
    from jobrunner.formats.warc import Warc
    from jobrunner.formats.whole_files import File, Files
    from jobrunner.functions.context import counter, named_output, param, task
    from jobrunner.functions.decorators import batch, whole_split
    from jobrunner.functions.reducers import Collect, Count, Distinct, Each, First, Max, Mean, Min, Sum, TopK
    from jobrunner.functions.total_order import TotalOrder
    from jobrunner.words import count_words, split_words

__version__ = "0.1.0"  # pyproject.toml reads the version from here.

__all__ = [
    "Arrow", "AsyncClient", "AsyncLock", "Avro", "ByteRange", "Client", "Collect", "Compacted", "CorruptData", "Count",
    "Csv", "Dataset", "Delta", "Distinct", "Each", "Fatal", "File", "FileInputFormat", "Files", "First",
    "GroupedDataset", "Iceberg", "Input", "InputFormat", "InputSplit", "Job", "JobHandle", "JobKilled", "JobResult",
    "JobrunnerError", "JsonLines", "Lock", "LockBusy", "LockInDoubt", "LockLost", "Max", "Mean", "Min", "Orc", "Output",
    "OutputBusy", "OutputFormat", "Parquet", "ReadContext", "RecordReader", "RecordWriter", "Records", "Refused",
    "RowWriter", "SequenceFile", "SpecError", "Step", "Sum", "TaskError", "Text", "TopK", "TotalOrder", "Unavailable",
    "Unknown", "UnknownJob", "Warc", "batch", "count_words", "counter", "from_items", "named_output", "open_output",
    "param", "read", "read_csv", "read_files", "read_json", "read_parquet", "read_text", "split_words", "task",
    "whole_split",
]  # fmt: skip

_HOMES = {
    "jobrunner.api.async_client": ("AsyncClient",),
    "jobrunner.api.client": ("Client",),
    "jobrunner.api.handle": ("JobHandle", "JobResult"),
    "jobrunner.api.definition": ("Input", "Step"),
    "jobrunner.api.job": ("Job",),
    "jobrunner.api.locks": ("AsyncLock", "Lock"),
    "jobrunner.commit.opening": ("open_output",),
    "jobrunner.commit.reader": ("Output",),
    "jobrunner.dataset.dataset": ("Dataset", "GroupedDataset"),
    "jobrunner.dataset.sources": (
        "from_items", "read", "read_csv", "read_files", "read_json", "read_parquet", "read_text",
    ),
    "jobrunner.errors": (
        "Compacted", "CorruptData", "Fatal", "JobKilled", "JobrunnerError", "LockBusy", "LockInDoubt", "LockLost",
        "OutputBusy", "Refused", "SpecError", "TaskError", "Unavailable", "Unknown", "UnknownJob",
    ),
    "jobrunner.functions.decorators": ("batch", "whole_split"),
    "jobrunner.functions.reducers": (
        "Collect", "Count", "Distinct", "Each", "First", "Max", "Mean", "Min", "Sum", "TopK",
    ),
    "jobrunner.functions.total_order": ("TotalOrder",),
    "jobrunner.formats.arrow_ipc": ("Arrow",),
    "jobrunner.formats.avro": ("Avro",),
    "jobrunner.formats.csv": ("Csv",),
    "jobrunner.formats.fixed": ("Records",),
    "jobrunner.formats.inputs": (
        "ByteRange", "FileInputFormat", "InputFormat", "InputSplit", "ReadContext", "RecordReader",
    ),
    "jobrunner.formats.jsonl": ("JsonLines",),
    "jobrunner.formats.lakehouse.formats": ("Delta", "Iceberg"),
    "jobrunner.formats.orc": ("Orc",),
    "jobrunner.formats.outputs": ("OutputFormat", "RecordWriter", "RowWriter"),
    "jobrunner.formats.parquet": ("Parquet",),
    "jobrunner.formats.sequence": ("SequenceFile",),
    "jobrunner.formats.text": ("Text",),
    "jobrunner.formats.warc": ("Warc",),
    "jobrunner.formats.whole_files": ("File", "Files"),
    "jobrunner.functions.context": ("counter", "named_output", "param", "task"),
    "jobrunner.words": ("count_words", "split_words"),
}  # fmt: skip
_HOME = {name: module for module, names in _HOMES.items() for name in names}


def __getattr__(name: str) -> Any:
    if name not in _HOME:
        raise AttributeError(f"module 'jobrunner' has no attribute {name!r}")
    value = getattr(importlib.import_module(_HOME[name]), name)
    globals()[name] = value  # Cache it, so that later lookups bypass __getattr__.
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
