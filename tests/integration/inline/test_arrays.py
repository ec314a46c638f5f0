"""Arrays of any dtype and shape, on their way between rows, batches, stages and files."""

import subprocess
import sys
from pathlib import Path
from random import Random
from types import SimpleNamespace

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image

import jobrunner as jr
from jobrunner.data.columns import ndarrays
from jobrunner.data.columns.fields import MarkedArray
from jobrunner.data.columns.rows import capture_row
from jobrunner.data.formats.values.batches import batches_of
from jobrunner.dataset.expressions.frames import batches_in, to_batch_format
from jobrunner.dataset.lowering import branches
from jobrunner.dataset.operators.chain import FusedWithArrays

DTYPES = ["bool", "uint8", "int16", ">i4", "int64", "uint64", "float16", "float32", "float64"]
ONE_TASK = {"inline": True, "mappers": 1, "reducers": 1}
IMAGES = np.arange(6 * 4 * 5 * 3, dtype=np.uint8).reshape(6, 4, 5, 3)
TENSOR = pa.fixed_shape_tensor(pa.uint8(), IMAGES.shape[1:])


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def rows_with(values, **options):
    return jr.from_items(range(len(values))).map(lambda number: {"id": number, "x": values[number]}, **options)


def describe(batch):
    """Return what a model sees of each row, and then overwrite its arrays."""
    column = batch["x"]
    seen = []
    for cell in column:
        is_array = isinstance(cell, np.ndarray) and cell.dtype != object
        seen.append(repr((cell.dtype.name, cell.tolist())) if is_array else repr(cell))
        if is_array:
            cell[...] = 0
    return {"seen": seen, "is_stacked": [bool(column.dtype != object)] * len(seen), "rows": [len(seen)] * len(seen)}


def described(values):
    return [repr(None if value is None else (value.dtype.name, value.tolist())) for value in values]


def seen_by_model(rows, size=4, batch_format="numpy", **options):
    return rows.map_batches(describe, size, batch_format=batch_format, **options).to_arrow(**ONE_TASK).to_pydict()


def random_arrays(random):
    """Return arrays of one dtype and number of axes, and their shape if it is the same and has no 0."""
    dtype = np.dtype(random.choice(DTYPES))
    shape = [random.randint(1, 3) for _ in range(random.randint(1, 4))]
    is_even = random.random() < 0.5
    none_share = random.choice([0, 0, 0.3])
    values = []
    for number in range(random.randint(1, 9)):
        own_shape = shape if is_even or not number else [random.randint(0, 3) for _ in shape]
        numbers = np.array([random.randint(0, 99) for _ in range(np.prod(own_shape))]).astype(dtype)
        array = numbers.reshape(own_shape, order=random.choice("CF"))
        values.append(None if number and random.random() < none_share else array)
    return values, shape if is_even else None


def through_parquet(rows):
    output = f"stored{len(list(Path().iterdir()))}"
    rows.write_parquet(output, **ONE_TASK)
    return jr.read_parquet(output)


STEPS = {
    "filter": lambda rows: rows.filter(lambda row: True),
    "repartition": lambda rows: rows.repartition(1),
    "sort": lambda rows: rows.sort("id"),
    "parquet": through_parquet,
    "arrow": lambda rows: rows.map_batches(lambda batch: batch, 2),
    "numpy": lambda rows: rows.map_batches(lambda batch: batch, 3, batch_format="numpy"),
    "pandas": lambda rows: rows.map_batches(lambda batch: batch, 2, batch_format="pandas"),
}


@pytest.mark.parametrize("seed", range(40))
def test_random_arrays_survive_random_paths(seed):
    random = Random(seed)
    values, shape = random_arrays(random)
    schema = None
    if shape and random.random() < 0.4:
        schema = {"id": pa.int64(), "x": pa.fixed_shape_tensor(pa.from_numpy_dtype(values[0].dtype.type), shape)}
    steps = random.sample(list(STEPS), random.randint(0, 2))
    # Rows that come from batches without a schema hold lists, whose numbers have no dtype.
    steps.sort(key=list(STEPS).index)

    rows = rows_with(values, schema=schema)
    for step in steps:
        rows = STEPS[step](rows)
    size = random.randint(2, 5)
    batch_format = random.choice(["numpy", "pandas"])
    options = random.choice([{}, {"gpus": 1}, {"cpus": 0.5}, {"on_error": "skip"}])
    got = seen_by_model(rows, size, batch_format, **options)

    assert got["seen"] == described(values), (steps, schema, options)
    batches = [values[start : start + size] for start in range(0, len(values), size)]
    assert got["rows"] == [len(batch) for batch in batches for _ in batch], (steps, schema, options)
    if batch_format == "numpy" and set(steps) <= {"filter", "repartition", "sort"}:
        shapes = [{getattr(value, "shape", None) for value in batch} for batch in batches for _ in batch]
        assert got["is_stacked"] == [len(found) == 1 and None not in found for found in shapes]


def ids(count=9):
    return jr.from_items([{"id": number} for number in range(count)])


def from_batches(column):
    return ids(1).map_batches(lambda batch: {"id": np.arange(len(column)), "x": column})


MOVES = {
    "shuffle": lambda rows: rows.shuffle(seed=1),
    "join": lambda rows: rows.join(ids(), on="id"),
    "right side": lambda rows: ids().join(rows, on="id"),
    "distinct": lambda rows: rows.distinct(),
    "union": lambda rows: rows.union(rows).distinct("id"),
    "union with records": lambda rows: rows.union(ids().filter(lambda row: False)).limit(9),
    "filter": lambda rows: rows.filter(jr.col("id") >= 0),
    "function": lambda rows: rows.filter(lambda row: row["x"] is None or isinstance(row["x"], list)),
    "column": lambda rows: rows.with_columns(y=jr.col("id") + 1),
    "expression": lambda rows: rows.with_columns(x=jr.when(jr.col("id") > 0).then(jr.col("x")).otherwise(jr.col("x"))),
    "materialize": lambda rows: rows.materialize(**ONE_TASK),
    "parquet": through_parquet,
}


@pytest.mark.parametrize("seed", range(40))
def test_random_arrays_from_batches_are_the_same_after_random_shuffles(seed):
    random = Random(seed)
    values, shape = random_arrays(random)
    can_stack = shape and all(value is not None for value in values)
    direct = from_batches(np.stack(values) if can_stack and random.random() < 0.8 else values)
    moves = random.sample(list(MOVES), random.randint(0, 3))
    moved = direct
    for move in moves:
        moved = MOVES[move](moved)
    moved = moved.sort("id").select("x")
    direct = direct.select("x")

    options = random.choice([{}, {"gpus": 1}, {"batch_format": "pandas"}])
    seen = seen_by_model(moved, 9, **options)
    assert seen == seen_by_model(direct, 9, **options), (moves, options)
    assert seen["seen"] == described(values), (moves, options)
    assert through_parquet(moved).to_arrow(**ONE_TASK) == through_parquet(direct).to_arrow(**ONE_TASK), moves
    assert moved.map(repr).collect(**ONE_TASK) == direct.map(repr).collect(**ONE_TASK), moves


def test_shuffled_arrays_are_not_taken_apart(monkeypatch):
    monkeypatch.delattr(MarkedArray, "tolist")
    rows = from_batches(IMAGES).shuffle(seed=1).join(ids(), on="id").sort("id")
    assert seen_by_model(rows)["seen"] == seen_by_model(through_parquet(rows))["seen"] == described(IMAGES)


def test_shuffled_arrays_are_lists_for_text_keys_and_reducers():
    rows = from_batches(np.full((2, 1, 2), 0.1, np.float32)).sort(lambda row: len(row["x"]))
    rows.select("x").write_json("out", **ONE_TASK)
    assert jr.read_json("out").collect(**ONE_TASK) == [{"x": [[0.1, 0.1]]}] * 2
    assert rows.aggregate(kinds=jr.CountDistinct("x")).collect(**ONE_TASK) == [{"kinds": 1}]
    assert rows.explode("x").to_arrow(**ONE_TASK)["x"].type == pa.list_(pa.float32(), 2)


@pytest.mark.parametrize("kind", [pa.list_, pa.large_list])
@pytest.mark.parametrize("cells", [[[[1, 2]], [[1], [2, 3]], [[1, None]], None, [], [[]]], [None], [[None]]])
def test_lists_that_are_no_arrays_cross_a_shuffle_beside_those_that_are(cells, kind):
    rows = from_batches(pa.array(cells, kind(kind(pa.uint8())))).sort("id")
    assert [row["x"] for row in rows.collect(**ONE_TASK)] == rows.to_arrow(**ONE_TASK)["x"].to_pylist() == cells


def test_mean_of_lists_names_the_remedy():
    with pytest.raises(jr.TaskError, match=r"to add vectors, declare a pyarrow\.fixed_shape_tensor"):
        from_batches(IMAGES).aggregate(mean=jr.Mean("x")).collect(**ONE_TASK)


@pytest.mark.parametrize("options", [{}, {"gpus": 1}])
def test_grey_and_coloured_images_share_a_batch_but_other_dtypes_do_not(options):
    values = [IMAGES[0], IMAGES[1, :, :, 0], IMAGES[2], np.zeros((4, 5, 3))]
    assert seen_by_model(rows_with(values[:3]), **options)["rows"] == [3, 3, 3]
    assert seen_by_model(rows_with(values), **options)["seen"] == described(values)


def test_only_rectangular_lists_without_none_become_arrays():
    cells = [[[1, 2], [3, 4]], [[1], [2, 3]], [[1, None]], [None, [5]], None, []]
    nested = pa.StructArray.from_arrays([pa.array(cells[:1] * 6)], ["image"])
    table = pa.table({"x": cells, "nested": nested})
    frame = jr.from_arrow(table).to_pandas(inline=True)
    square, ragged, with_none, with_missing_row, missing, empty = frame["x"]
    np.testing.assert_array_equal(square, np.array(cells[0]), strict=True)
    np.testing.assert_array_equal(frame["nested"][0]["image"], square, strict=True)
    assert [row.tolist() for row in ragged] == cells[1]
    assert (with_none[0], with_missing_row[0], missing, empty.shape) == ([1, None], None, None, (0, 0))


def test_failed_call_does_not_change_the_rows_of_the_next():
    def model(batch):
        result = describe(batch)
        if 1 in batch["id"]:
            raise ValueError("bad image")
        return result

    rows = rows_with(IMAGES[:, :1, :1]).map_batches(model, 4, batch_format="numpy", gpus=1, on_error="keep")
    rows.write_parquet("out", **ONE_TASK)
    assert [row["seen"] for row in jr.open_output("out")] == described(np.delete(IMAGES[:, :1, :1], 1, axis=0))
    (bad,) = jr.open_output("out", name="bad_records")
    assert bad["record"] == {"id": 1, "x": IMAGES[1, :1, :1].tolist()}


@pytest.mark.parametrize("settings", [{}, {"shuffle.buffer_bytes_max": 1 << 19}])
@pytest.mark.parametrize("size", [2, 8])
def test_model_gets_full_batches_of_large_rows_as_its_own(size, settings):
    def model(batch):
        batch["x"] += 1
        return {"sums": [batch["x"].sum(axis=1)]}

    values = np.arange(8 << 17).reshape(8, -1)
    pq.write_table(pa.table({"id": range(8)}), "ids.parquet")
    rows = jr.read_parquet("ids.parquet").map(lambda row: {"x": values[row["id"]]})
    results = rows.map_batches(model, size, batch_format="numpy", gpus=1).collect(**ONE_TASK, settings=settings)
    assert [row["sums"] for row in results] == (values + 1).sum(axis=1).reshape(-1, size).tolist()


@pytest.mark.parametrize("schema", [None, {"id": pa.int64(), "x": TENSOR}])
def test_images_are_not_taken_apart(schema, monkeypatch):
    joined = []
    concatenate = np.concatenate
    monkeypatch.setattr(np, "concatenate", lambda parts, **how: joined.append(len(parts)) or concatenate(parts, **how))
    assert seen_by_model(through_parquet(rows_with(IMAGES, schema=schema)))["seen"] == described(IMAGES)
    assert max(joined) <= len(IMAGES)


def test_declared_tensor_has_the_memory_of_a_returned_stack():
    stack = ndarrays.fixed_lists(ndarrays.flat_column(IMAGES), IMAGES.shape)
    assert ndarrays.flat_tensors(stack, TENSOR, "x").values.buffers()[1].address == IMAGES.ctypes.data


@pytest.mark.parametrize("tasks", [1, 2])
@pytest.mark.parametrize("dtype", [np.int32, np.str_])
def test_batches_of_different_widths_are_written_as_lists(tasks, dtype):
    def pad(batch):
        return {"tokens": np.ones((len(batch["n"]), 2, batch["n"].max()), dtype)}

    rows = jr.from_items([{"n": n} for n in (0, 0, 1, 2, 3, 1, 4, 4)]).map_batches(pad, 2, batch_format="numpy")
    rows.write_parquet("out", inline=True, mappers=tasks)
    tokens = pq.read_table("out")["tokens"]
    assert [len(matrix[0]) for matrix in tokens.to_pylist()] == [0, 0, 2, 2, 3, 3, 4, 4]
    assert tokens.type == pa.list_(pa.list_(pa.from_numpy_dtype(dtype)))


class OnDevice:
    """Has what we use of the arrays of PyTorch, CuPy and JAX."""

    ndim = 1

    def __init__(self, numbers):
        self.numbers = numbers
        self.dtype = numbers.dtype

    def is_floating_point(self):
        return False

    def to_dense(self):
        return self

    def numpy(self, force):
        return self.numbers

    def get(self):
        return self.numbers

    def __array__(self, dtype=None, copy=None):
        return self.numbers


@pytest.mark.parametrize(("module", "name"), [("cupy", "ndarray"), ("jax", "Array"), ("torch", "Tensor")])
def test_arrays_of_other_libraries_keep_their_dtype(module, name, monkeypatch):
    monkeypatch.setitem(sys.modules, module, SimpleNamespace(**{name: OnDevice}))
    rows = [{"x": OnDevice(image)} for image in IMAGES]
    np.testing.assert_array_equal(capture_row(rows[0])["x"], IMAGES[0], strict=True)
    for (batch,) in (batches_of(rows, holds_arrays=True), batches_in({"x": OnDevice(IMAGES)}, None)):
        np.testing.assert_array_equal(to_batch_format(batch, "numpy")["x"], IMAGES, strict=True)


def test_picture_is_told_to_become_an_array():
    with pytest.raises(jr.TaskError, match=r"column x: .* numpy\.asarray\(\)(?!;)"):
        seen_by_model(rows_with([Image.new("L", (2, 2))]))


def test_only_repetitive_numbers_in_lists_get_a_dictionary():
    vectors = np.random.default_rng(0).random((64, 128), np.float32)
    rows = jr.from_items([{"vector": vector, "inner": {"mask": vector.round(), "copy": vector}} for vector in vectors])
    rows.write_parquet("out", **ONE_TASK)
    group = pq.ParquetDataset("out").fragments[0].metadata.row_group(0)
    assert [group.column(number).has_dictionary_page for number in range(3)] == [False, True, False]


@pytest.mark.parametrize("permutation", [None, [2, 0, 1]])
def test_declared_tensors_are_added(permutation):
    kind = pa.fixed_shape_tensor(pa.uint8(), IMAGES.shape[1:], permutation=permutation)
    images = [image.transpose(permutation or [0, 1, 2]) for image in IMAGES]
    rows = rows_with([*images, None], schema={"id": pa.int64(), "x": kind})
    (result,) = rows.aggregate(mean=jr.Mean("x"), total=jr.Sum("x"), rows=jr.Count()).collect(inline=True, mappers=2)
    np.testing.assert_array_equal(result["mean"], np.mean(images, axis=0), strict=True)
    np.testing.assert_array_equal(result["total"], np.sum(images, axis=0, dtype=np.int64), strict=True)
    with pytest.raises(jr.SpecError, match="cannot add tensors"):
        rows.select(mean=jr.Mean("x").over("id")).explain()


def test_numpy_batches_do_not_import_pandas():
    program = """
import sys, numpy as np, jobrunner as jr
rows = jr.from_items([{"id": 1, "text": "a", "data": b"a", "flag": True, "x": np.ones(2), "list": [1]}])
rows.map_batches(lambda batch: batch, batch_format="numpy").write_parquet("out", inline=True)
assert "pandas" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize(
    "step",
    [
        lambda rows: rows.map_batches(lambda batch: batch, batch_format="numpy"),
        lambda rows: rows.groupby("id").map_groups(lambda key, frame: frame, batch_format="pandas"),
        lambda rows: rows.select(y=jr.apply(lambda x: [1], "x", type="int64", batch_format="pandas")),
    ],
)
@pytest.mark.parametrize("value", [1, [[1]]])
def test_only_stages_that_give_arrays_differ_from_those_of_earlier_releases(step, value, monkeypatch):
    marked = []
    monkeypatch.setattr(branches, "FusedWithArrays", lambda *fields: marked.append(1) or FusedWithArrays(*fields))
    step(jr.from_arrow(pa.table({"id": [1], "x": [value]}))).explain()
    assert bool(marked) == (value != 1)
