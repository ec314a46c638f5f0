"""Mistakes in a user's format cause errors, never wrong output. Jobs on a cluster are in tests/integration/e2e."""

import errno
import gc
import gzip
import inspect
import io
import subprocess
import sys
from collections.abc import Iterator
from importlib.metadata import EntryPoint
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner.client.submission.preparation import prepare
from jobrunner.client.submission.requests import make_request
from jobrunner.commit.manifest import Manifest, encode_manifest, listed_names
from jobrunner.data.formats import readers, registry
from jobrunner.data.formats.outputs import writing
from jobrunner.data.formats.registry import BUILT_IN, describe_format, load_format, output_format, stored_format
from jobrunner.data.storage.filesystem import stat_input
from jobrunner.engine.runtime.user_code import describe_failure
from jobrunner.engine.shipping.packing.pickling import _custom_formats
from jobrunner.protocol.values import EndCause
from jobrunner.support.errors import BadInput, SpecError
from jobrunner.support.settings.loader import checked_settings
from jobrunner.support.spec.plan_values import FileRange, FormatEntry, InputPlan, OutputPlan
from jobrunner.testing import run_inline
from tests.support.formats.format_io import record_batches, record_lists


class Reads(jr.FileInputFormat):
    def __init__(self, function: Any) -> None:
        self.function = function

    def read(self, stream: Any, byte_range: jr.ByteRange) -> Any:
        return self.function(stream)


class Writes(jr.OutputFormat):
    """Writes each key as a line, through the wrapper that `wrap` returns, and never closes it."""

    extension = ".txt"

    def __init__(self, wrap: Any) -> None:
        self.wrap = wrap

    def open(self, stream: Any, schema: str) -> jr.RecordWriter:
        writer = KeyWriter()
        writer.file = self.wrap(stream, self, writer)
        return writer


class KeyWriter(jr.RecordWriter):
    file: Any

    def write(self, key: Any, value: Any) -> None:
        self.file.write(f"{key}\n")


def read(format: Any, path: Path, *, batches: bool = False) -> list[Any]:
    file = stat_input(str(path))
    arguments = InputPlan(format, errors="strict"), [file], [FileRange(0, 0, file.bytes)], {}
    if batches:
        return [row for batch in record_batches(*arguments) for row in batch.to_pylist()]
    return [record for records in record_lists(*arguments) for record in records]


def plan(tmp_path: Path, format: Any, url: Any) -> Any:
    job = jr.Job(map=str.split, input_format=format)
    settings = checked_settings({"input.split_bytes": 65_536})
    return prepare(make_request(job, input=url, output=tmp_path / "out"), settings, slots=lambda: 1).plan


@pytest.fixture
def path(tmp_path: Path) -> Path:
    (tmp_path / "in").write_bytes(b"a\nb\n")
    return tmp_path / "in"


@pytest.mark.parametrize("batches", [False, True])
def test_reused_record_is_captured_when_yielded(path: Path, batches: bool) -> None:
    def rows(stream: Any) -> Iterator[Any]:
        tags: list[str] = []
        for line in stream:
            tags[:] = [line.decode().strip()]
            yield {"tags": tags}

    assert read(Reads(rows), path, batches=batches) == [{"tags": ["a"]}, {"tags": ["b"]}]


def test_uncopyable_record_is_mapped_before_reader_advances(path: Path) -> None:
    def views(stream: Any) -> Iterator[memoryview]:
        buffer = bytearray(2)
        while stream.readinto(buffer):
            yield memoryview(buffer)

    reader = readers.open_range(Reads(views), jr.ByteRange(stat_input(str(path)), 0, 4, jr.ReadContext()))
    assert [bytes(view) for views in reader for view in views] == [b"a\n", b"b\n"]


@pytest.mark.parametrize("batches", [False, True])
def test_rows_and_tables_get_partition_columns_and_decompression(tmp_path: Path, batches: bool) -> None:
    (tmp_path / "day=1").mkdir()
    (tmp_path / "day=1/x.gz").write_bytes(gzip.compress(b"ab"))
    format = Reads(lambda stream: [{"n": stream.read(1)}, pa.table({"n": [stream.read(1)]})])
    assert read(format, tmp_path / "day=1/x.gz", batches=batches) == [{"n": b"a", "day": "1"}, {"n": b"b", "day": "1"}]


@pytest.mark.parametrize("make", [pa.table, pa.record_batch])
def test_returned_table_is_read_as_rows(path: Path, make: Any) -> None:
    assert read(Reads(lambda stream: make({"n": [1, 2]})), path) == [{"n": 1}, {"n": 2}]


def returns_from_generator(stream: Any) -> Any:
    yield stream.readline()
    return [stream.readline()]


def returns_data_frame(stream: Any) -> Any:
    return pytest.importorskip("pandas").DataFrame({"n": [1]})


@pytest.mark.parametrize(
    "function", [lambda stream: stream.read(), lambda stream: {"n": 1}, returns_data_frame, returns_from_generator]
)
def test_result_that_is_not_records_is_rejected(path: Path, function: Any) -> None:
    with pytest.raises(TypeError, match="returned"):
        read(Reads(function), path)


class Stateful(jr.InputFormat, jr.OutputFormat):
    extension = ".txt"

    def __init__(self, rows: int = 0) -> None:
        self.rows, self.decoder = rows, Reads(None)  # An attribute without __eq__.

    def splits(self, urls: Any, context: jr.ReadContext) -> Any:
        self.rows = 3
        return [jr.InputSplit("all")]

    def read_split(self, split: jr.InputSplit, context: jr.ReadContext) -> Any:
        return range(self.rows)


@pytest.fixture
def registered(monkeypatch: pytest.MonkeyPatch) -> None:
    point = EntryPoint("stateful", f"{__name__}:Stateful", registry.ENTRY_POINT_GROUP)
    monkeypatch.setattr(registry, "_entry_points", lambda: [point])


@pytest.mark.usefixtures("registered")
def test_named_format_ships_with_state_from_splits(tmp_path: Path) -> None:
    job = jr.Job(map=str.split, input_format="stateful")
    prepare(make_request(job, input="db", output=tmp_path / "out"), checked_settings({}), slots=lambda: 1)
    assert _custom_formats(job._graph)[0].rows == 3


@pytest.mark.usefixtures("registered")
def test_format_is_recorded_by_name_only_if_options_reproduce_it() -> None:
    format = Stateful(5)
    assert registry.manifest_entry("", format) == FormatEntry("", "stateful", '{"rows":5}')
    format.decoder.function = "changed"
    assert registry.manifest_entry("", format).type.startswith("class:")


@pytest.mark.parametrize("name", ["write", "close"])
def test_writer_method_that_would_never_run_is_rejected(name: str) -> None:
    async def method(*arguments: Any) -> None:
        pass

    format = Writes(lambda stream, format, writer: setattr(writer, name, method))
    with pytest.raises(jr.TaskError, match="never run"), writing(OutputPlan("", "error", format, ".txt"), io.BytesIO()):
        pass


def forgiving(stream: Any) -> Iterator[bytes]:
    try:
        yield from stream
    except Exception:
        return


def test_swallowed_read_error_fails_attempt_as_storage_error(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Broken(io.BytesIO):
        def read(self, size: Any = -1) -> bytes:
            raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(readers, "open_input", lambda url: Broken())
    with pytest.raises(OSError, match=str(path)) as caught:
        read(Reads(forgiving), path)
    # That frame would make it a user error.
    assert "forgiving" not in [entry.name for entry in caught.traceback]


def test_swallowed_decompression_error_is_raised(tmp_path: Path) -> None:
    (tmp_path / "x.gz").write_bytes(gzip.compress(b"a\nb\n")[:-5])
    with pytest.raises(jr.TaskError, match="corrupt or truncated"):
        read(Reads(forgiving), tmp_path / "x.gz")


def test_bad_record_raises_unless_skipped() -> None:
    skipped = []
    jr.ReadContext(skip_record=lambda *record: skipped.append(record)).bad_record("x", 3, text="?", reason="odd")
    assert [(position.offset, *rest) for position, *rest in skipped] == [(3, "?", "odd")]
    with pytest.raises(BadInput, match="byte 3: odd"):
        jr.ReadContext().bad_record("x", 3, text="?", reason="odd")


def test_files_are_split_only_if_format_allows_and_uncompressed(tmp_path: Path) -> None:
    class Splittable(Reads):
        def is_splittable(self, file: Any, head: bytes) -> bool:
            return True

    for name in ("x", "x.gz"):
        (tmp_path / name).write_bytes(bytes(3 << 16))
    cases = (Reads, "x"), (Splittable, "x"), (Splittable, "x.gz")
    assert [len(plan(tmp_path, kind(None), tmp_path / name).splits) for kind, name in cases] == [1, 3, 1]


def test_format_error_in_submitter_reports_source_line(tmp_path: Path, path: Path) -> None:
    class Strict(Reads):
        def validate(self, file: Any, head: bytes) -> None:
            raise self.function

    with pytest.raises(jr.SpecError, match=f"{path} is not mine"):
        plan(tmp_path, Strict(ValueError("not mine")), path)
    line = Strict.validate.__code__.co_firstlineno + 1
    with pytest.raises(jr.SpecError, match=rf"Strict failed \({__file__}, line {line}\): KeyError"):
        plan(tmp_path, Strict(KeyError("x")), path)


def kept_by_format(stream: Any, format: Any, writer: Any) -> Any:
    format.file = io.TextIOWrapper(stream)
    return format.file


def in_cycle(stream: Any, format: Any, writer: Any) -> Any:
    writer.cycle = writer
    return io.TextIOWrapper(stream)


@pytest.mark.parametrize(
    "wrap",
    [lambda stream, *_: io.TextIOWrapper(stream), lambda stream, *_: gzip.open(stream, "wt"), kept_by_format, in_cycle],  # noqa: SIM115
)
def test_unclosed_wrapper_fails_job(wrap: Any) -> None:
    with pytest.raises(jr.TaskError, match=r"Writes: .* still buffered"):
        run_inline(jr.Job(map=lambda line: [(line, 1)], output_format=Writes(wrap)), ["a"], mappers=1)


def test_error_in_open_is_reported_as_user_error() -> None:
    """The format runs inside a context manager, whose frames must not hide it or make this a storage error."""
    job = jr.Job(map=lambda line: [(line, 1)], output_format=Writes(lambda *_: Path("/missing/x").read_text()))
    with pytest.raises(FileNotFoundError) as caught:
        run_inline(job, ["a"])
    failure = describe_failure(caught.value.with_traceback(caught.tb.tb_next))  # Without this test's frame.
    assert failure.cause is EndCause.EXCEPTION and "self.wrap(" in failure.traceback
    assert "outputs.py" not in failure.traceback


def test_swallowed_write_error_is_raised() -> None:
    class Full(io.BytesIO):
        def write(self, data: Any) -> int:
            raise OSError(errno.ENOSPC, "No space left on device")

    class Forgiving:
        def __init__(self, stream: Any, *_: Any) -> None:
            self.stream = stream

        def write(self, text: str) -> None:
            with pytest.raises(OSError):
                self.stream.write(text.encode())

    with (
        pytest.raises(OSError, match="No space"),
        writing(OutputPlan("", "error", Writes(Forgiving), ".txt"), Full()) as part,
    ):
        part.write_pairs([("a", 1)])


@pytest.mark.parametrize("name", ["text", "parquet"])
def test_built_in_writer_needs_no_garbage_collection(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The search for unclosed wrappers would add tens of milliseconds to every task."""
    monkeypatch.delattr(gc, "collect")
    with writing(OutputPlan("", "error", output_format(name), ""), io.BytesIO()) as part:
        part.write_pairs([("a", 1)])
    assert part.records == 1


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"input_format": Reads}, r"an instance, as in Reads\(\)"),
        ({"input_format": jr.FileInputFormat()}, r"does not implement read\(\)"),
        ({"input_format": jr.InputFormat()}, r"does not implement splits\(\)"),
        ({"input_format": "records"}, r"needs options, as in FixedLength\(\.\.\.\)"),
        ({"input_format": "lines"}, "must be text, csv"),
        ({"output_format": Reads(None)}, "an instance of OutputFormat"),
        ({"output_format": type("Odd", (Writes,), {"extension": "/x"})(None)}, "extension of Odd .* not '/x'"),
    ],
)
def test_incomplete_format_is_rejected_by_job(options: dict[str, Any], message: str) -> None:
    with pytest.raises(jr.SpecError, match=message):
        jr.Job(map=str.split, **options)


def test_plan_describes_built_in_format_by_name_and_options() -> None:
    assert describe_format(jr.FixedLength(9, 2)) == {"type": "records", "length": 9, "key_length": 2}
    assert load_format({"type": "parquet", "columns": ["a"]}) == jr.Parquet(("a",))
    with pytest.raises(jr.SpecError, match="newer version"):
        load_format({"type": "parquet", "filter": "a > 1"})


def test_class_name_in_manifest_is_never_imported() -> None:
    """Write access to a manifest must not allow code execution in its readers."""
    with pytest.raises(jr.SpecError, match=r"open_output\(url, format="):
        stored_format(FormatEntry("main", "class:jobrunner.data.formats.textual.text:Text"), "part-00000.txt")


def test_format_option_is_not_mistaken_for_listed_file() -> None:
    """Replacing an output deletes the files that its manifest lists."""
    manifest = Manifest("j", [], {}, [], formats=[FormatEntry("name", "x", '{"path": "precious"}')])
    assert listed_names(encode_manifest(manifest)) == {"_SUCCESS"}


@pytest.mark.parametrize("public", [jr.Csv, jr.JsonLines, jr.Parquet, jr.Delta, jr.Iceberg, jr.ReadContext])
def test_signature_shows_no_private_field(public: type) -> None:
    names = inspect.signature(public).parameters
    assert names and not any(name.startswith("_") for name in names)


def test_format_modules_import_no_pyarrow_and_change_no_settings() -> None:
    modules = ", ".join(path.partition(":")[0] for path in BUILT_IN.values())
    code = f"import csv, sys, {modules}; print({{'pyarrow', 'numpy'}} & {{*sys.modules}}, csv.field_size_limit())"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "set() 131072\n"


class Numbers(jr.InputFormat):
    def splits(self, urls: Any, context: Any) -> Any:
        return [jr.InputSplit("all")]

    def read_split(self, split: Any, context: Any) -> Any:
        return [{"a": 1, "b": 2}]

    def table_schema(self, files: Any, context: Any) -> Any:
        return pa.schema({"a": "int64", "b": "int64"})


def test_format_with_a_schema_need_not_select_columns() -> None:
    assert jr.read("numbers", format=Numbers()).select("b").collect(inline=True) == [{"b": 2}]


class Offsets(jr.OutputFormat, jr.RecordWriter):
    """Writes each key with its offset, through a built-in writer."""

    extension = ".txt"

    def open(self, stream: Any, schema: str) -> jr.RecordWriter:
        writer = Offsets()
        writer.stream = stream
        return writer

    def write(self, key: Any, value: Any) -> None:
        jr.Text().open(self.stream, "").write(key, self.stream.tell())


def test_writer_can_use_offsets_and_a_built_in_writer(path: Path, tmp_path: Path) -> None:
    job = jr.Job(map=lambda line: [(line, 0)], output_format=Offsets())
    job.run(input=path, output=tmp_path / "out", inline=True, mappers=1)
    output = jr.open_output(tmp_path / "out", format=Offsets())
    assert list(output.lines()) == ["a\t0", "b\t4"]
    with pytest.raises(SpecError, match="has no reader"):
        list(output)
    with pytest.raises(SpecError, match="Arrow cannot read"):
        output.arrow()
