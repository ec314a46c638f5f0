"""Record batches as the partitions of block files: the writer, the digest, and stages that exchange them."""

from collections.abc import Iterable, Iterator
from decimal import Decimal
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa
import pytest

from jobrunner import SpecError, Sum
from jobrunner.client.job import job_from_graph
from jobrunner.engine.functions.traits import stage_function
from jobrunner.engine.graph.builder import GraphBuilder
from jobrunner.engine.shuffle.files.batch_blocks import StoredRuns
from jobrunner.engine.shuffle.files.frames import is_flat
from jobrunner.engine.shuffle.files.runs import BytesRun, FileRun, StoredRun
from jobrunner.engine.shuffle.kernels.batches import BatchDigest
from jobrunner.engine.shuffle.map_side.batch_writer import BatchWriter
from jobrunner.engine.shuffle.map_side.writer import BlockSummary
from jobrunner.support.ids import AttemptId, JobId, StageName, Token
from jobrunner.support.spec.plan_values import ShufflePlan
from jobrunner.testing import run_inline
from tests.support.inline.block_files import read_index, read_partition_bytes
from tests.support.jobs.batch_jobs import FACTOR, NUMBERS, batch_job, expected_rows, parse, scale

PLAN = ShufflePlan(reducers=1, compression="none", buffer_bytes_max=1 << 20)


def write(
    directory: Path, batches: Iterable[tuple[int, pa.RecordBatch]], partitions: int = 1, **limits: Any
) -> tuple[BlockSummary, list[StoredRuns]]:
    path = directory / "block.jrb"
    with BatchWriter(
        scratch_dir=directory / "scratch",
        path=path,
        attempt=AttemptId(JobId("j-x"), StageName("map"), 0, 0),
        token=Token(1),
        partitions=partitions,
        plan=msgspec.structs.replace(PLAN, **limits),
        progress=lambda: None,
    ) as writer:
        for partition, batch in batches:
            writer.add(partition, batch)
        summary = writer.finish()
    assert [one for one in directory.rglob("*") if one.is_file()] == [path]

    index = read_index(path)
    stored = []
    for partition, (offset, length) in enumerate(zip(index.offsets, index.lengths, strict=True)):
        run: StoredRun = BytesRun(read_partition_bytes(path, partition), "", schemas=index.schemas)
        if partition % 2 == 0:
            run = FileRun(path, offset, length, schemas=index.schemas)
        stored.append(StoredRuns([run], lambda: None))
    return summary, stored


def batch_of(column: Any) -> pa.RecordBatch:
    return pa.record_batch([column], ["x"])


def values(batches: Iterable[pa.RecordBatch]) -> list[Any]:
    return [value for batch in batches for value in batch.column(0).to_pylist()]


def digest(*columns: pa.Array) -> bytes:
    total = BatchDigest()
    for column in columns:
        total.add(batch_of(column))
    return total.digest()


def columns() -> Iterator[pa.Array]:
    """Yield a column of each kind of layout, whose 12 values start with two different ones."""
    texts = ["a", "a long text of more than twelve bytes", None, ""] * 3
    lists = [[1, None], [2], None, []] * 3
    numbers = pa.array([1, 2, None, 4] * 3)

    yield from (numbers.cast(kind) for kind in (pa.int8(), pa.float64(), pa.timestamp("us", "UTC")))
    yield pa.array([True, False, None] * 4)
    yield from (pa.array([Decimal(1), Decimal(2), None] * 4, kind(20, 2)) for kind in (pa.decimal128, pa.decimal256))
    yield from (pa.array(texts, kind) for kind in (pa.string(), pa.large_binary(), pa.string_view(), pa.binary_view()))
    yield pa.array([b"ab", b"cd", None] * 4, pa.binary(2))

    yield from (pa.array(lists, kind(pa.int32())) for kind in (pa.list_, pa.large_list, pa.list_view))
    pairs = pa.array([[1, 2], [None, 3], None] * 4, pa.list_(pa.int8(), 2))
    yield pairs
    yield pa.ExtensionArray.from_storage(pa.fixed_shape_tensor(pa.int8(), [2]), pairs)
    yield pa.array([[("k", 1)], [("k", None), ("l", 2)], None] * 4, pa.map_(pa.string(), pa.int8()))

    words = pa.array(texts).dictionary_encode()
    yield words
    yield pa.ListArray.from_arrays(pa.array(range(13), pa.int32()), words)

    fields = [numbers, pa.array(texts, pa.string_view()), pa.nulls(12)]
    yield pa.StructArray.from_arrays(fields, ["a", "b", "c"], mask=pa.array([False, False, True] * 4))
    yield pa.RunEndEncodedArray.from_arrays([1, 5, 12], ["a", "b", None])
    codes = pa.array([0, 1, 1] * 4, pa.int8())
    yield pa.UnionArray.from_sparse(codes, [numbers, pa.array(texts)])
    yield pa.UnionArray.from_dense(codes, pa.array(range(12), pa.int32()), [numbers, pa.array(texts)])


@pytest.mark.parametrize("column", list(columns()), ids=lambda column: str(column.type)[:30])
def test_every_type_is_stored_and_has_a_digest_of_its_values(tmp_path: Path, column: pa.Array) -> None:
    singles = [column.slice(row, 1) for row in range(12)]
    assert digest(column) == digest(*singles) == digest(column[:5], column[5:])
    assert digest(column[3:]) == digest(pa.concat_arrays(singles[3:]))
    assert digest(column) != digest(singles[1], singles[0], *singles[2:])
    assert digest(column) != digest(column[:11])
    digests = set()
    for limits in ({}, {"batch_rows_max": 1, "compression": "lz4"}):
        summary, (stored,) = write(tmp_path, [(0, batch_of(part)) for part in (column[:1], column[1:])], **limits)
        assert values(stored) == column.to_pylist()
        assert {batch.schema.types[0] for batch in stored} == {column.type}
        digests.add(summary.digest)
    assert len(digests) == 1


class Cents(pa.ExtensionType):
    """An extension type that a process may not have registered."""

    def __init__(self) -> None:
        super().__init__(pa.int64(), "tests.cents")

    def __arrow_ext_serialize__(self) -> bytes:
        return b""

    @classmethod
    def __arrow_ext_deserialize__(cls, storage_type: pa.DataType, serialized: bytes) -> "Cents":
        return cls()


def test_extension_type_that_only_the_writer_knows_keeps_its_values(tmp_path: Path) -> None:
    column = pa.ExtensionArray.from_storage(Cents(), pa.array([1, 2, 3]))
    _, (stored,) = write(tmp_path, [(0, batch_of(column))])
    assert values(stored) == [1, 2, 3]


def test_extension_type_that_only_the_reader_knows_keeps_its_values(tmp_path: Path) -> None:
    metadata = {"ARROW:extension:name": "tests.cents", "ARROW:extension:metadata": ""}
    schema = pa.schema([pa.field("x", pa.int64(), metadata=metadata)])
    _, (stored,) = write(tmp_path, [(0, pa.record_batch([[1, 2, 3]], schema=schema))])
    pa.register_extension_type(Cents())
    try:
        assert values(stored) == [1, 2, 3]
    finally:
        pa.unregister_extension_type("tests.cents")


def test_digest_ignores_bytes_under_nulls_and_the_layout_of_dictionaries() -> None:
    mask = np.array([False, True])
    assert digest(pa.array(np.array([1, 2]), mask=mask)) == digest(pa.array(np.array([1, 3]), mask=mask))
    valid, offsets = pa.py_buffer(b"\1"), pa.py_buffer(np.array([0, 1, 3], np.int32))
    hiding = pa.Array.from_buffers(pa.string(), 2, [valid, offsets, pa.py_buffer(b"abc")])
    assert digest(hiding) == digest(pa.array(["a", None]))
    hiding = pa.Array.from_buffers(pa.list_(pa.int64()), 2, [valid, offsets], children=[pa.array([1, 2, 3])])
    assert digest(hiding) == digest(pa.array([[1], None]))
    hiding = pa.StructArray.from_arrays([pa.array([1, 2])], ["a"], mask=pa.array(mask))
    assert digest(hiding) == digest(pa.array([{"a": 1}, None]))
    first = pa.DictionaryArray.from_arrays(pa.array([0, None, 1], pa.int8()), ["a", "b"])
    second = pa.DictionaryArray.from_arrays([3, 0, 1], [None, "b", "unused", "a"])
    assert digest(first) == digest(second) == digest(first[:1], second[1:])


def test_digest_tells_similar_values_apart(tmp_path: Path) -> None:
    similar = [["ab", "c"], ["a", "bc"], ["abc", ""], ["abc", None], [None, "abc"], [b"ab", b"c"], [None], [None, None]]
    similar += [[[1], []], [[], [1]], [[1], None], [[1], [None]], [{"a": None}], [{"b": None}], [0.0], [-0.0], [0]]
    assert len({digest(pa.array(one)) for one in similar}) == len(similar)
    one = batch_of([1])
    assert write(tmp_path, [(0, one)], 2)[0].digest != write(tmp_path, [(1, one)], 2)[0].digest


@pytest.mark.parametrize("partitions", [1, 3])
def test_order_and_digest_do_not_depend_on_spills(tmp_path: Path, partitions: int) -> None:
    whole = batch_of(np.arange(60_000))
    given = [(number % partitions, whole.take(np.arange(200) + 200 * number)) for number in range(300)]
    digests = set()
    for buffer_bytes in (65_536, 1 << 26):
        summary, stored = write(tmp_path, given, partitions, buffer_bytes_max=buffer_bytes)
        assert bool(summary.spills) == (partitions > 1 and buffer_bytes == 65_536)
        for number, one in enumerate(stored):
            assert values(one) == values(one) == values(batch for partition, batch in given if partition == number)
            assert (one.rows, one.bytes) == (60_000 // partitions, 480_000 // partitions)
            assert len(list(one)) < 100 // 4, "small batches are joined"
        digests.add(summary.digest)
    assert len(digests) == 1 and summary.rows == 60_000


@pytest.mark.parametrize("partitions", [1, 4])
@pytest.mark.parametrize("parent_rows", [30_000, 200_000])
def test_slices_do_not_keep_more_than_the_buffer_alive(tmp_path: Path, partitions: int, parent_rows: int) -> None:
    before = pa.total_allocated_bytes()

    def slices() -> Iterator[tuple[int, pa.RecordBatch]]:
        for number in range(40):
            assert pa.total_allocated_bytes() - before < PLAN.buffer_bytes + 2 * 8 * parent_rows
            yield number % partitions, batch_of(pa.repeat(number, parent_rows)).slice(5, 2)

    assert write(tmp_path, slices(), partitions)[0].rows == 80


@pytest.mark.parametrize(
    "column", [pa.array(["a", None, "bc"]), pa.array([[1], None, []]), pa.array(["a", "b", None]).dictionary_encode()]
)
def test_rows_go_to_their_own_partitions_in_few_frames(tmp_path: Path, column: pa.Array) -> None:
    rows = batch_of(column).take(np.arange(3_000) % 3).append_column("n", pa.array(range(3_000)))
    numbers = np.random.default_rng(0).integers(0, 300, len(rows))
    whole, _ = write(tmp_path, [(numbers, rows)], 300)

    pieces = [(numbers[start : start + 100], rows.slice(start, 100)) for start in range(0, len(rows), 100)]
    summary, stored = write(tmp_path, pieces, 300)
    for partition, (batch,) in enumerate(stored):
        assert batch.to_pylist() == rows.filter(numbers == partition).to_pylist()
    assert (summary.digest, summary.bytes) == (whole.digest, whole.bytes)

    assert write(tmp_path, [(numbers[::-1], rows)], 300)[0].digest != whole.digest
    assert write(tmp_path, [(numbers, rows[::-1])], 300)[0].digest != whole.digest


def test_slices_of_one_parent_count_it_once(tmp_path: Path) -> None:
    parent = batch_of(np.arange(50_000))
    summary, _ = write(tmp_path, [(number, parent.slice(500 * number, 500)) for number in range(100)], 100)
    assert summary.spills == 0


def test_huge_batches_are_cut_without_repeating_their_dictionary(tmp_path: Path) -> None:
    texts = pa.array([f"{number:0100}" for number in range(10_000)])
    for column in (texts, texts.dictionary_encode()):
        summary, (stored,) = write(tmp_path, [(0, batch_of(column))])
        assert values(stored) == texts.to_pylist()
        assert max(batch.nbytes for batch in stored) <= PLAN.buffer_bytes // 8 and summary.bytes < 1_200_000


def test_schema_may_change_and_have_no_columns(tmp_path: Path) -> None:
    bare = batch_of(np.arange(100)).select([])
    many = [pa.DictionaryArray.from_arrays(pa.array(range(100), pa.int8()), np.arange(100) + 100 * n) for n in (0, 1)]
    given = [bare[:3], bare[:4], batch_of([1]), batch_of([2])[:0], batch_of(["a"]), *map(batch_of, many), bare]
    _, (stored, empty) = write(tmp_path, [(0, batch) for batch in given], 2, batch_rows_max=10)
    assert [row for batch in stored for row in batch.to_pylist()] == [row for one in given for row in one.to_pylist()]
    assert stored.rows == sum(map(len, stored)) == 309
    assert (list(empty), empty.rows, empty.bytes) == ([], 0, 0)
    assert values(write(tmp_path, [(0, batch_of(one)) for one in many])[1][0]) == list(range(200))


def test_small_blocks_have_no_schema_and_are_read_as_one_batch(tmp_path: Path) -> None:
    """Only some blocks have nulls, in columns of both bytes of the null mask."""
    flat = [column for column in columns() if is_flat(column.type)]
    assert len(flat) > 8
    whole = pa.record_batch(flat, [f"c{number}" for number in range(len(flat))])
    write(tmp_path, [(row, whole.slice(row, 1)) for row in range(12)], 12)
    index = read_index(tmp_path / "block.jrb")
    places = zip(index.offsets, index.lengths, strict=True)
    runs = [FileRun(tmp_path / "block.jrb", offset, length, schemas=index.schemas) for offset, length in places]
    (joined,) = StoredRuns(runs, lambda: None)
    joined.validate(full=True)
    assert joined.equals(whole)
    few, many = (write(tmp_path, [(row, batch_of([row])) for row in range(count)], count)[0] for count in (40, 140))
    assert many.bytes - few.bytes <= 100 * (8 + 32)


def test_blocks_of_files_with_other_schemas_keep_their_own(tmp_path: Path) -> None:
    """Each file numbers its schemas from 0, and these columns have the same width."""
    given = [batch_of([1]), batch_of([2.5]), batch_of([3.5]).replace_schema_metadata({"a": "b"})]
    runs = []
    for batch in given:
        write(tmp_path, [(0, batch)])
        path = tmp_path / "block.jrb"
        runs.append(BytesRun(read_partition_bytes(path, 0), "", schemas=read_index(path).schemas))
    for found, batch in zip(StoredRuns(runs, lambda: None), given, strict=True):
        assert found.equals(batch, check_metadata=True)


def test_batches_are_compressed_like_pairs(tmp_path: Path) -> None:
    zeros = [(0, batch_of(np.zeros(10_000)))]
    summary, (stored,) = write(tmp_path, zeros, compression="zstd")
    assert summary.bytes < 2_000 and stored.bytes == 80_000


def test_reduce_stages_feed_shuffles_directly() -> None:
    job = batch_job(outputs={"notes": "jsonl"})
    assert [stage.name for stage in job._graph.stages] == ["numbers", "factor", "first", "second", "scaled"]
    outputs: dict[str, Any] = {}
    records = [list(map(str, NUMBERS)), [str(FACTOR)]]
    assert run_inline(job, records, params={"notes": True}, outputs=outputs) == expected_rows()
    assert outputs == {"notes": [{"rows": 200, "tasks": 3}] * 3}
    assert run_inline(job, [[], [str(FACTOR)]]) == []


@stage_function(takes="records", gives="partitioned")
def sums_to_batches(groups: Iterator[Any]) -> Iterator[tuple[int, pa.RecordBatch]]:
    for key, numbers in groups:
        yield 1, pa.record_batch({"key": [key], "total": [sum(numbers)]})


@stage_function(takes="stored", gives="records")
def to_pairs(edges: list[Any]) -> Iterator[tuple[str, int]]:
    return ((row["key"], row["total"]) for edge in edges for batch in edge for row in batch.to_pylist())


def test_pairs_and_batches_can_alternate() -> None:
    graph = GraphBuilder()
    sums = graph.reduce("sums", sums_to_batches, graph.read("words", "a", lambda line: [(line, 1)]))
    both = [graph.reduce(name, to_pairs, sums, tasks=2, keeps_order=True) for name in ("one", "other")]
    graph.write(graph.reduce("total", Sum(), *both))
    assert run_inline(job_from_graph(graph.build()), ["a", "b", "a"]) == [("a", 4), ("b", 2)]


def test_stage_must_take_what_its_parents_give() -> None:
    graph = GraphBuilder()
    batches = graph.read("batches", "a", parse)
    pairs = graph.read("pairs", "b", str.split)
    with pytest.raises(SpecError, match="takes 'records', so it cannot read batches, which gives 'partitioned'"):
        graph.reduce("total", Sum(), batches)
    with pytest.raises(SpecError, match="takes 'stored', so it cannot read pairs, which gives 'records'"):
        graph.map("scaled", scale, pairs)
    with pytest.raises(SpecError, match="its batches are shuffled"):
        graph.write(batches)
