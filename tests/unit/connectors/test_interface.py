"""The public interface of sources and sinks, and its defaults."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import BinaryIO

import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner import connectors
from jobrunner.client.submission.preparation import prepare
from jobrunner.client.submission.requests import make_request
from jobrunner.support.settings.loader import checked_settings
from jobrunner.support.spec.plan_values import InputFile


def public_members(cls: type) -> set[str]:
    return {name for name in dir(cls) if not name.startswith("_")}


def test_interface_has_only_what_plugins_need() -> None:
    """A member that serves one built-in format belongs in an internal subclass."""
    source = "is_missing pins_versions provenance read_split scan splits"
    sink = "address can_store data_prefix modes name open_file open_table own_names read_footer stored_type"
    assert public_members(connectors.DataSource) == set(source.split())
    assert public_members(connectors.TableSink) == set(sink.split())


class Stock(jr.InputFormat):
    """Two splits, each with one number."""

    def __init__(self, *, column: str = "n", pins_versions: bool = False) -> None:
        self.column = column
        self.pins_versions = pins_versions

    def table_schema(self, files: Sequence[object], context: jr.ReadContext) -> pa.Schema:
        return pa.schema({"n": pa.int64()})

    def splits(self, urls: Sequence[str], context: jr.ReadContext) -> list[jr.InputSplit]:
        return [jr.InputSplit(name, name.encode()) for name in "12"]

    def read_split(self, split: jr.InputSplit, context: jr.ReadContext) -> Iterator[pa.RecordBatch]:
        yield pa.record_batch({self.column: [int(split.data)]})

    def open_source(self) -> connectors.DataSource:
        return PinnedSource(self) if self.pins_versions else super().open_source()


class PinnedSource(connectors.DataSource):
    pins_versions = True


def test_batch_without_a_requested_column_fails_the_job() -> None:
    with pytest.raises(jr.TaskError, match=r"Stock gave a batch without the column 'n'.*\['N'\]"):
        jr.read("stock", Stock(column="N")).collect(inline=True)
    assert jr.read("stock", Stock()).collect(inline=True) == [{"n": 1}, {"n": 2}]


@pytest.mark.parametrize("pins_versions", [False, True])
def test_only_splits_that_state_their_version_can_be_reused(pins_versions: bool, tmp_path: Path) -> None:
    job = jr.read("stock", Stock(pins_versions=pins_versions)).to_job("jsonl")
    built = prepare(make_request(job, output=tmp_path / "out"), checked_settings(None), slots=lambda: 1)
    assert [split.is_pinned for split in built.plan.inputs] == [pins_versions] * 2


def test_source_of_a_plugin_is_not_incremental(tmp_path: Path) -> None:
    pytest.importorskip("deltalake")
    with pytest.raises(jr.SpecError, match="must be files, Delta or Iceberg, not Stock"):
        jr.read("stock", Stock(), incremental=True).write_delta(tmp_path / "table", mode="append", inline=True)


class OneCell(jr.FileInputFormat):
    """A file declares one column by its name, and has the column that its text names."""

    def table_schema(self, files: Sequence[InputFile], context: jr.ReadContext) -> pa.Schema:
        return pa.schema({Path(file.url).name: pa.int64() for file in files})

    def read(self, stream: BinaryIO, byte_range: jr.ByteRange) -> Iterator[pa.RecordBatch]:
        yield pa.record_batch({stream.read().decode(): [1]})


def test_file_may_lack_only_the_columns_of_other_files(tmp_path: Path) -> None:
    (tmp_path / "a").write_text("a")
    (tmp_path / "b").write_text("b")
    assert jr.read(tmp_path, OneCell()).collect(inline=True) == [{"a": 1, "b": None}, {"a": None, "b": 1}]

    (tmp_path / "b").write_text("B")
    with pytest.raises(jr.TaskError, match="without the column 'b'"):
        jr.read(tmp_path, OneCell()).collect(inline=True)


@pytest.mark.parametrize(
    ("base", "options"),
    [(jr.Csv, {}), (jr.Parquet, {}), (jr.Arrow, {}), (jr.JsonLines, {"schema": {"n": "int8", "day": "int64"}})],
)
def test_subclass_with_the_built_in_reader_has_its_schema(base: type, options: dict, tmp_path: Path) -> None:
    class Vendor(base):
        pass

    rows = jr.from_items([{"n": 9, "day": 1}, {"n": 10, "day": 2}])
    rows.write(tmp_path / "in", base(partition_by="day"), inline=True)

    found = jr.read(tmp_path / "in", Vendor(**options))
    assert found.schema == jr.read(tmp_path / "in", base(**options)).schema
    assert found.filter(jr.col("day") > 0).aggregate(most=jr.Max("n")).collect(inline=True) == [{"most": 10}]


def test_subclass_with_its_own_reader_inherits_no_schema(tmp_path: Path) -> None:
    class Renamed(jr.Csv):
        def read(self, stream: BinaryIO, byte_range: jr.ByteRange) -> Iterator[dict]:
            for rows in super().read(stream, byte_range):
                yield from ({"count": int(row["n"])} for row in rows)

    (tmp_path / "in.csv").write_text("n\n9\n")
    assert jr.read(tmp_path, Renamed()).collect(inline=True) == [{"count": 9}]
