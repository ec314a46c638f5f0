"""Lists and files as records, and the division of small inputs into map tasks."""

import gzip
import io
import json
import os
import pickle
import threading
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given
from hypothesis import strategies as st

from jobrunner import Input, Job, SpecError, Step, batch, from_items, read_csv, read_json, read_parquet, whole_split
from jobrunner.client.submission.preparation import prepare
from jobrunner.client.submission.requests import make_request
from jobrunner.data.formats.binary.whole_files import new_file
from jobrunner.data.formats.readers import open_file_range
from jobrunner.data.storage.filesystem import InputChanged, stat_input
from jobrunner.engine.planner.packing import FileToSplit, _balanced_splits
from jobrunner.engine.planner.task_goals import RequiredTasks
from jobrunner.support.errors import StorageFailed
from jobrunner.support.settings.loader import checked_settings
from jobrunner.support.settings.structs import InputSection
from jobrunner.support.spec.plan_values import InputFile
from tests.support.formats.format_io import record_batches, record_lists

ROWS = [{"id": str(number), "text": "line\nbreak" * (number % 3)} for number in range(1000)]


@pytest.fixture(autouse=True)
def _here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def plain(record: Any) -> None: ...


async def fetch(record: Any, url: str = "") -> None: ...


class Fetch:
    async def __call__(self, record: Any) -> Any:
        yield record, 1


class Model:
    def setup_slot(self) -> None: ...
    def __call__(self, record: Any) -> None: ...


def tasks_of(job: Job, *, batches: bool = False, sets: Any = None, **options: Any) -> list[list[Any]]:
    """Plan a job for 8 slots, and return the records of each map task."""
    built = prepare(make_request(job, output="out", **options), checked_settings(sets), slots=lambda: 8)
    plan, found = built.plan, []
    for number, ranges in enumerate(plan.splits):
        arguments = plan.sources[plan.split(number).source], plan.inputs, ranges, {}
        lists = (one.to_pylist() for one in record_batches(*arguments)) if batches else record_lists(*arguments)
        found.append(list(chain.from_iterable(lists)))
    return found


def write_rows(name: str) -> str:
    if name == "in.parquet":
        pq.write_table(pa.Table.from_pylist(ROWS), name)
        return "parquet"
    if name == "in.csv":
        Path(name).write_text("id,text\n" + "".join(f'{row["id"]},"{row["text"]}"\n' for row in ROWS))
        return "csv"
    data = "".join(json.dumps(row) + "\n" for row in ROWS).encode()
    Path(name).write_bytes(gzip.compress(data) if name.endswith(".gz") else data)
    return "jsonl"


@pytest.mark.parametrize("batches", [False, True])
@pytest.mark.parametrize("name", ["in.jsonl", "in.jsonl.gz", "in.csv", "in.parquet"])
def test_small_file_is_divided_evenly_in_order(name: str, batches: bool) -> None:
    tasks = tasks_of(Job(map=plain, input_format=write_rows(name)), input=name, mappers=8, batches=batches)
    assert list(chain.from_iterable(tasks)) == ROWS
    assert len(tasks) == 8 and all(120 <= len(records) <= 130 for records in tasks)


@pytest.mark.parametrize(
    ("job", "count"),
    [
        (lambda: Job(map=plain), 1),
        (lambda: Job(map=fetch), 8),
        (lambda: Job(map=partial(fetch, url="u")), 8),
        (lambda: Job(map=Fetch), 8),
        (lambda: Job(map=Fetch()), 8),
        (lambda: Job(map=Model), 8),
        (lambda: Job(steps=[Step(map=plain), Step(map=plain), Step(map=Model())]), 8),
        (lambda: Job(steps=[Step(map=plain, reduce=max), Step(map=Model())]), 1),
    ],
)
def test_expensive_function_gets_all_slots(job: Any, count: int) -> None:
    Path("in").write_text("".join(f"{number}\n" for number in range(8)))
    assert list(map(len, tasks_of(job(), input="in"))) == [8 // count] * count


@pytest.mark.parametrize("name", ["in.jsonl", "in.jsonl.gz", "in.csv", "in.parquet", "items"])
def test_class_with_setup_slot_gets_ten_tasks_for_each_slot(name: str) -> None:
    if name == "items":
        tasks = tasks_of(Job(map=Model), items=ROWS, slots_max=2)
    else:
        tasks = tasks_of(Job(map=Model, input_format=write_rows(name)), input=name, slots_max=2)
    assert list(chain.from_iterable(tasks)) == ROWS
    assert len(tasks) == 20 and all(48 <= len(records) <= 52 for records in tasks)


class Sizes:
    def setup_slot(self) -> None: ...
    def __call__(self, rows: Any) -> Any:
        return pa.table({"rows": [len(rows)]})


@pytest.mark.parametrize("name", ["in.jsonl", "in.jsonl.gz", "in.csv", "in.parquet"])
def test_dataset_divides_a_small_file_evenly_for_its_functions(name: str) -> None:
    read = {"jsonl": read_json, "csv": read_csv, "parquet": read_parquet}[write_rows(name)]
    sizes = read(name).map_batches(Sizes).to_arrow(inline=True, slots=2)["rows"].to_pylist()
    assert (len(sizes), sum(sizes)) == (20, 1_000) and max(sizes) <= 52


def test_only_an_expensive_function_gets_small_tasks() -> None:
    assert len(tasks_of(Job(map=fetch), items=ROWS)) == 80
    assert len(tasks_of(Job(map=plain), items=ROWS)) == 8
    assert len(tasks_of(Job(map=Model), items=ROWS, mappers=3)) == 3
    assert len(tasks_of(from_items(ROWS).map(Model).to_job("jsonl"))) == 80
    assert len(tasks_of(from_items(ROWS).map(Model).limit(5).to_job("jsonl"))) == 8
    request = make_request(Job(map=Model), items=range(5_000), output="out")
    assert len(prepare(request, checked_settings(None), slots=lambda: 300).plan.splits) == 900


@pytest.mark.parametrize("format", ["parquet", "orc", "arrow"])
def test_position_in_a_columnar_file_is_a_row(format: str) -> None:
    table = pa.table({"n": range(1, 3_001)})
    if format == "parquet":
        pq.write_table(table, "in", row_group_size=700)
    elif format == "orc":
        pytest.importorskip("pyorc")
        pytest.importorskip("pyarrow.orc").write_table(table, "in", stripe_size=1_024, batch_size=700)
    else:
        with pa.ipc.new_file("in", table.schema) as writer:
            writer.write_table(table, max_chunksize=700)
    request = make_request(Job(map=plain, input_format=format), input="in", output="out", mappers=3)
    plan = prepare(request, checked_settings(None), slots=lambda: 1).plan
    found = []
    for (file_range,) in plan.splits:
        reader = open_file_range(plan.input, plan.inputs, file_range, {}, None)
        found += [(row["n"], reader.position(at).row) for rows in reader for at, row in enumerate(rows)]
    assert found == [(number, number) for number in range(1, 3_001)]


def test_larger_file_and_whole_split_function_are_cut_by_bytes() -> None:
    lines = [f"{number:099}" for number in range(12_000)]
    Path("in").write_text("\n".join(lines))
    Path("in.gz").write_bytes(gzip.compress(b"a\nb\n"))
    tasks = tasks_of(Job(map=plain), input=["in.gz", "in"], mappers=5)
    assert len(tasks) == 5 and list(chain.from_iterable(tasks)) == ["a", "b", *lines]
    assert tasks_of(Job(map=whole_split(lambda records: None)), input="in.gz", mappers=2) == [["a", "b"]]


def test_divided_file_reports_each_bad_record_once() -> None:
    Path("in").write_text("1\n{\n2\n3\n}\n4\n")
    job = Job(map=plain, input_format="jsonl")
    settings = checked_settings({"input.bad_records": "skip"})
    plan = prepare(make_request(job, input="in", output="out", mappers=4), settings, slots=lambda: 1).plan
    skipped, found = [], []
    for (file_range,) in plan.splits:
        reader = open_file_range(plan.input, plan.inputs, file_range, {}, lambda at, *_: skipped.append(at.offset))
        found += [(one, reader.position(at).offset) for records in reader for at, one in enumerate(records)]
    assert (skipped, found) == ([2, 8], [(1, 0), (2, 4), (3, 6), (4, 10)])


@given(
    st.lists(st.tuples(st.integers(0, 10) | st.integers(0, 10_000), st.booleans()), max_size=30),
    st.integers(1, 40),
    st.booleans(),
)
def test_even_splits_cover_each_byte_once(files: list[tuple[int, bool]], tasks: int, are_records: bool) -> None:
    uncut = {number for number, (_, is_whole) in enumerate(files) if is_whole or are_records}
    entries = [FileToSplit(index, InputFile("f", size, 0), index not in uncut) for index, (size, _) in enumerate(files)]
    section = InputSection(split_files_max=100)
    splits = list(_balanced_splits(entries, RequiredTasks(tasks), section, is_file_a_record=are_records))
    ranges, ends = list(chain.from_iterable(splits)), dict[int, int]()
    for one in ranges:
        assert one.start == ends.get(one.file, 0) and (one.file not in uncut or one.length == files[one.file][0])
        ends[one.file] = one.start + one.length
    assert list(ends.items()) == [(number, size) for number, (size, _) in enumerate(files) if size or are_records]
    assert len(splits) <= tasks
    if are_records:
        assert len(splits) == min(tasks, len(files))
    elif not uncut:
        assert len(splits) == min(tasks, sum(ends.values()))


def test_items_fill_slots_and_keep_order() -> None:
    assert tasks_of(Job(map=plain, input_format="csv"), items=iter(range(16))) == [[n, n + 1] for n in range(0, 16, 2)]
    assert tasks_of(Job(map=plain), items=["a", None], mappers=9) == [["a"], [None]]
    assert tasks_of(Job(map=plain), items=[]) == [[]]
    assert tasks_of(Job(map=plain), items=ROWS, mappers=1, batches=True) == [ROWS]
    large = [bytes([number]) * 1000 for number in range(100)]
    tasks = tasks_of(Job(map=plain), items=large, mappers=1, sets={"input.split_bytes": 1000})
    assert len(tasks) > 2 and list(chain.from_iterable(tasks)) == large


def test_inputs_share_mappers() -> None:
    job = Job(inputs=[Input.from_items([1, 2]), Input("in.csv", write_rows("in.csv"))], map=plain)
    tasks = tasks_of(job, mappers=10)
    assert len(tasks) == 10 and list(chain.from_iterable(tasks)) == [1, 2, *ROWS]
    assert len(tasks_of(job)) == 3


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"items": "a.txt"}, "items must .*use input="),
        ({"items": {"a": 1}}, r"items must .*items\(\)"),
        ({"items": 5}, "items must .*int"),
        ({"items": [1], "input": "a"}, "items= cannot be combined with input"),
        ({"items": [*range(99), threading.Lock()]}, r"items\[99\] cannot be sent"),
        ({"items": [1], "mappers": 0}, "mappers= must be .*, not 0"),
    ],
)
def test_invalid_items_are_refused(options: dict[str, Any], message: str) -> None:
    with pytest.raises(SpecError, match=message):
        tasks_of(Job(map=plain), **options)


def test_input_cannot_silently_lose_to_own_items() -> None:
    with pytest.raises(SpecError, match="its own items"):
        tasks_of(Job(inputs=[Input.from_items([1])], map=plain), input="a")


def test_every_file_is_one_record_as_stored() -> None:
    contents = {"empty": b"", "image.jpg": b"\xff\xd8\xff\0", "text.gz": gzip.compress(b"a"), "x.zip": b"PK\3\4"}
    Path("in").mkdir()
    for name, data in contents.items():
        Path("in", name).write_bytes(data)
    Path("in/z-link").symlink_to("x.zip")
    tasks = tasks_of(Job(map=plain, input_format="files"), input="in")
    files = [pickle.loads(pickle.dumps(file)) for (file,) in tasks]
    expected = [(os.path.abspath(f"in/{name}"), data) for name, data in (contents | {"z-link": b"PK\3\4"}).items()]
    assert [(file.path, file.read()) for file in files] == expected
    assert [file.size for file in files] == [len(data) for _, data in expected]
    with files[2].open() as stream:
        assert gzip.GzipFile(fileobj=stream).read() == b"a" and stream.seek(-1, io.SEEK_END) == files[2].size - 1
    with pytest.raises(SpecError, match='an image: input_format = "files"'):
        tasks_of(Job(map=plain), input="in/image.jpg")
    with pytest.raises(SpecError, match="@batch function cannot read Files"):
        Job(map=batch(lambda table: None), input_format="files")


def test_changed_or_unreadable_file_is_never_a_bad_record() -> None:
    Path("a").write_text("é\n")
    file = new_file(stat_input(os.path.abspath("a")))
    with file.open("r") as text:
        assert text.read() == "é\n"
    stream = file.open()
    Path("a").write_text("longer")
    for read in (stream.read, file.read, file.open):
        with pytest.raises(InputChanged, match="/a: had 3 bytes"):
            read()
    stream.close()
    Path("a").unlink()
    with pytest.raises(InputChanged, match="/a: is gone"):
        file.read()
    Path("a").symlink_to("a")
    with pytest.raises(StorageFailed, match="/a cannot be read"):
        file.read()
