"""The conversion of numeric arrays to columns and back. No step takes an array apart in Python.

    arrays ──► nested_lists ───► lists, a level for each axis ──► cells_of ──► an array for each row
           ──► tensor_storage ─► a declared tensor ─────────┐
           ──► held_arrays ────► numbers and shapes ────────┼───► stack_of ──► one array, if the rows have one shape
    a stack ─► fixed_lists ────► lists of fixed sizes ──────┘

    lists ───► marked_arrays ──► values that cross a shuffle of rows without a schema ──► column_of_marked ──► lists

Held arrays exist only on the way from rows to a function with NumPy or pandas batches, and never reach an output.
Their type is the same for all shapes, so batches can be regrouped before it is decided what is stacked.
"""

import sys
from collections.abc import Callable, Iterable, Sequence
from itertools import chain, repeat
from operator import attrgetter, is_not
from typing import Any

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import (
    Integers,
    Mask,
    array_of,
    array_of_numbers,
    number_column,
    numbers_of,
    offsets_of,
    python_values,
    stacked_tensors,
    validity,
    validity_bitmap,
)
from jobrunner.data.columns.fields import MarkedArray
from jobrunner.data.columns.torch_tensors import as_array_if_tensor
from jobrunner.data.columns.types import contains_type, field_error, is_list, is_number, is_tensor

NUMPY_SCALARS = frozenset(np.dtype(code).type for code in "?bBhHiIlLqQefd")  # Booleans, integers and floats.

_HELD = "held array"  # The name of an opaque Arrow type.


def as_ndarray(value: Any) -> Any:
    """Convert an array of PyTorch, CuPy or JAX, on any device, to NumPy's. Return any other value unchanged."""
    if issubclass(type(value), getattr(sys.modules.get("cupy"), "ndarray", ())):
        return value.get()
    if issubclass(type(value), (np.memmap, np.matrix, getattr(sys.modules.get("jax"), "Array", ()))):
        return np.asarray(value, np.float32 if value.dtype.name.startswith(("bfloat", "float8")) else None)
    return as_array_if_tensor(value)


def as_ndarrays(values: Sequence[Any]) -> Sequence[Any]:
    """Apply `as_ndarray` to a column's values. Looking at their classes first is much faster for other values."""
    classes = set(map(type, values)) - {np.ndarray} - NUMPY_SCALARS
    return list(map(as_ndarray, values)) if any(hasattr(kind, "ndim") for kind in classes) else values


def axes_of_alike(values: Sequence[Any]) -> set[int]:
    """Return the numbers of axes if the values are None or numeric arrays of one dtype, and otherwise an empty set."""
    if set(map(type, values)) - {type(None)} != {np.ndarray}:
        return set()
    arrays = [value for value in values if value is not None]
    dtypes = set(map(attrgetter("dtype"), arrays))
    axes = set(map(attrgetter("ndim"), arrays))
    return axes if len(dtypes) == 1 and dtypes.pop().type in NUMPY_SCALARS and 0 not in axes else set()


# --- arrays to columns -----------------------------------------------------------------------------------------------


def flat_column(numbers: np.ndarray) -> pa.Array:
    """Return all numbers of an array as one column, which may share its memory."""
    native = np.ascontiguousarray(numbers, numbers.dtype.type).reshape(-1)
    return array_of(native, pa.from_numpy_dtype(native.dtype))


def _joined_numbers(arrays: Sequence[np.ndarray]) -> pa.Array:
    return flat_column(np.concatenate(arrays, axis=None))


def _lists(lengths: Integers, items: pa.Array) -> pa.Array:
    return pa.ListArray.from_arrays(number_column(offsets_of(lengths)).cast(pa.int32()), items)


def _shapes(arrays: Sequence[np.ndarray]) -> Integers:
    return np.fromiter(chain.from_iterable(map(attrgetter("shape"), arrays)), np.int64)


def nested_lists(arrays: Sequence[np.ndarray]) -> pa.Array:
    """Convert arrays with one dtype and number of axes. The offsets follow from the shapes alone."""
    column = _joined_numbers(arrays)
    shapes = _shapes(arrays).reshape(len(arrays), -1)
    for axis in reversed(range(shapes.shape[1])):
        lists_per_array = shapes[:, :axis].prod(axis=1)
        column = _lists(np.repeat(shapes[:, axis], lists_per_array), column)
    return column


def fixed_lists(items: pa.Array, shape: Sequence[int]) -> pa.Array:
    """Divide the items of an array of this shape into a row for each index of its first axis."""
    for axis in reversed(range(1, len(shape))):
        if shape[axis]:
            items = pa.FixedSizeListArray.from_arrays(items, shape[axis])
        else:
            # Parquet cannot read lists of the fixed size 0.
            items = _lists(np.zeros(shape[:axis], np.int64).ravel(), items)
    return items


def column_of_marked(marks: Sequence[MarkedArray]) -> pa.Array | None:
    """Undo `marked_arrays`. Return None if the arrays differ in their dtypes or numbers of axes."""
    arrays = list(map(MarkedArray.to_numpy, marks))
    if len(axes_of_alike(arrays)) != 1:
        return None
    if all(mark.is_stacked and mark.shape == marks[0].shape for mark in marks):
        return fixed_lists(_joined_numbers(arrays), (len(marks), *marks[0].shape))
    return nested_lists(arrays)


def tensor_shape(tensor: pa.FixedShapeTensorType) -> tuple[int, ...]:
    """Return the shape of a tensor's arrays. `tensor.shape` has the axes in the order in which they are stored."""
    return tuple(tensor.shape[axis] for axis in tensor.permutation or range(len(tensor.shape)))


def tensor_storage(arrays: Sequence[Any], target: Any) -> pa.Array | None:
    """Return a flat list for each array, or None unless `target` is a tensor of their shape, stored in their order."""
    if not is_tensor(target) or target.permutation or not axes_of_alike(arrays):
        return None
    fits = set(map(attrgetter("shape"), arrays)) == {tuple(target.shape)}
    return fixed_lists(_joined_numbers(arrays), (len(arrays), arrays[0].size)) if fits else None


def tensor_lists(column: pa.Array) -> pa.Array:
    """Convert tensors to lists of fixed sizes, with a level for each axis."""
    tensors = column.drop_null()
    items = tensors.storage.flatten()
    if column.type.permutation:
        positions = np.arange(len(items)).reshape(len(tensors), *column.type.shape)
        items = items.take(number_column(positions.transpose(0, *np.add(column.type.permutation, 1)).ravel()))
    return _with_nulls_of(column, fixed_lists(items, (len(tensors), *tensor_shape(column.type))))


def flat_tensors(column: pa.Array, target: pa.FixedShapeTensorType, path: str) -> pa.Array:
    """Convert nested lists that have a tensor's shape to one flat list for each row. Raises ColumnTypeError."""
    shape = tensor_shape(target)
    items = column.drop_null()
    rows = len(items)
    for length in shape:
        # If the size is fixed, one list tells it. An image has one for each pixel.
        checked = items[:1] if pa.types.is_fixed_size_list(items.type) else items
        if not is_list(items.type) or items.null_count or np.any(_lengths(checked) != length):
            raise field_error(path, f"a value does not have the shape {shape} of the declared tensor")
        items = items.flatten()

    if target.permutation:
        positions = np.arange(len(items)).reshape(rows, *shape)
        items = items.take(number_column(positions.transpose(0, *np.argsort(target.permutation) + 1).ravel()))
    return _with_nulls_of(column, fixed_lists(items, (rows, target.storage_type.list_size)))


def _with_nulls_of(column: pa.Array, values: pa.Array) -> pa.Array:
    """Spread values over the rows of `column` that are not null."""
    valid = validity(column)
    return values if valid is None else values.take(array_of(np.cumsum(valid) - 1, pa.int64(), valid))


def held_arrays(values: Sequence[Any]) -> pa.Array:
    """Convert values that pass `axes_of_alike` to their numbers and their shapes."""
    valid = np.frombuffer(bytes(map(is_not, values, repeat(None))), bool)
    arrays = [value for value in values if value is not None]
    sizes, axes = np.zeros((2, len(values)), np.int64)
    sizes[valid] = list(map(attrgetter("size"), arrays))
    axes[valid] = list(map(attrgetter("ndim"), arrays))

    numbers = pa.LargeListArray.from_arrays(number_column(offsets_of(sizes)), _joined_numbers(arrays))
    shapes = _lists(axes, number_column(_shapes(arrays)))
    fields = pa.struct({"numbers": numbers.type, "shape": shapes.type})
    storage = pa.Array.from_buffers(fields, len(values), [validity_bitmap(valid)], children=[numbers, shapes])
    return pa.opaque(fields, _HELD, "jobrunner").wrap_array(storage)


# --- columns to arrays -----------------------------------------------------------------------------------------------


def is_held(data_type: pa.DataType) -> bool:
    return isinstance(data_type, pa.OpaqueType) and data_type.type_name == _HELD


def _axes_of(data_type: pa.DataType) -> int:
    """Return the levels of lists around numbers, or 0 for any other type."""
    axes = 0
    while is_list(data_type):
        data_type = data_type.value_type
        axes += 1
    return axes if is_number(data_type) else 0


def has_arrays(data_type: pa.DataType) -> bool:
    """Return whether a type needs `cells_of`. pyarrow converts the vectors inside other values well enough."""
    if is_held(data_type) or _axes_of(data_type):
        return True
    has_matrices = contains_type(data_type, lambda inner: _axes_of(inner) > 1)
    return has_matrices and (is_list(data_type) or pa.types.is_struct(data_type))


def needs_marks(data_type: pa.DataType) -> bool:
    """Return True for lists of numbers, except for the plain vectors whose Python values get the same type again."""
    is_plain = pa.types.is_list(data_type) and data_type.value_type in (pa.bool_(), pa.int64(), pa.float64())
    return _axes_of(data_type) > 0 and not is_plain


def marked_arrays(column: pa.Array) -> tuple[dict[int, MarkedArray], pa.Array]:
    """Return the cells that are rectangular and have no None, by row, and the column with nulls in their places."""
    is_array = array_of_numbers(column.is_valid()).copy()
    _, is_even, _ = _measured(column.drop_null())
    is_array[np.flatnonzero(is_array)] = is_even

    is_stacked = not contains_type(column.type, lambda inner: is_list(inner) and not hasattr(inner, "list_size"))
    arrays = cells_of(column.filter(flat_column(is_array)))
    marks = (MarkedArray(array.tobytes(), array.dtype.str, array.shape, is_stacked) for array in arrays)
    others = pa.nulls(len(column))
    # The nulls of fixed-size lists take as much memory as the arrays.
    if not is_even.all():
        others = column.take(array_of(np.arange(len(column)), pa.int64(), ~is_array))
    return dict(zip(np.flatnonzero(is_array).tolist(), marks, strict=True)), others


def _lengths(lists: pa.Array) -> Integers:
    """Return the lengths of lists without nulls."""
    if pa.types.is_fixed_size_list(lists.type):
        return np.broadcast_to(lists.type.list_size, len(lists))
    return numbers_of(lists.value_lengths())


def stack_of(column: pa.Array) -> np.ndarray | None:
    """Return numbers, tensors or held arrays of one shape as one array, which may be a view. Otherwise return None."""
    if column.null_count:
        return None
    if is_number(column.type):
        return array_of_numbers(column)
    if is_tensor(column.type):
        return stacked_tensors(column)
    if not is_held(column.type):
        return None

    numbers, shapes = column.storage.flatten()
    shape = shapes[0].as_py()
    has_same_axes = np.all(_lengths(shapes) == len(shape))
    if not has_same_axes or np.any(numbers_of(shapes.flatten()).reshape(len(column), -1) != shape):
        return None
    return array_of_numbers(numbers.flatten()).reshape(len(column), *shape)


def cells_of(column: pa.Array, convert: Callable[[pa.Array], Iterable[object]] = python_values) -> np.ndarray:
    """Return an object array in which all rectangular lists of numbers without None are arrays, which are copies.

    `convert` converts a column of the other values.
    """
    if not has_arrays(column.type):
        return _objects(convert(column))
    if (valid := validity(column)) is not None:
        cells = np.full(len(column), None)
        cells[valid] = cells_of(column.drop_null(), convert)
        return cells

    if is_held(column.type):
        numbers, shapes = column.storage.flatten()
        vectors = _cut(array_of_numbers(numbers.flatten()).copy(), _lengths(numbers))
        return _objects(map(np.ndarray.reshape, vectors, shapes.to_pylist()))
    if pa.types.is_struct(column.type):
        names = [field.name for field in column.type]
        fields = [cells_of(child) for child in column.flatten()]
        return _objects(dict(zip(names, values, strict=True)) for values in zip(*fields, strict=True))
    if not _axes_of(column.type):
        return _uneven_cells(column, convert)

    shapes, is_even, items = _measured(column)
    if is_even.all():
        vectors = _cut(array_of_numbers(items).copy(), shapes.prod(axis=1))
        return _objects(vectors if shapes.shape[1] == 1 else map(np.ndarray.reshape, vectors, shapes.tolist()))
    cells = np.empty(len(column), object)
    cells[is_even] = cells_of(column.filter(flat_column(is_even)), convert)
    cells[~is_even] = _uneven_cells(column.filter(flat_column(~is_even)), convert)
    return cells


def _uneven_cells(lists: pa.Array, convert: Callable[[pa.Array], Iterable[object]]) -> np.ndarray:
    """Convert lists that are no arrays. Their items may be, as in a list of images of different sizes."""
    if not has_arrays(lists.type.value_type):
        return _objects(convert(lists))
    return _objects(_cut(cells_of(lists.flatten(), convert), _lengths(lists)))


def _measured(lists: pa.Array) -> tuple[Integers, Mask, pa.Array]:
    """Return the shape of each row of nested lists, whether it is rectangular and without None, and all numbers."""
    is_even = np.ones(len(lists), bool)
    bounds = np.arange(len(lists) + 1)  # The range of each row among the items of the current level.
    axes = []
    items = lists
    while is_list(items.type):
        lengths = _lengths(items)
        counts = np.diff(bounds)
        first_lengths = np.append(lengths, 0)[bounds[:-1]] * (counts > 0)
        is_even[_rows_at(lengths != np.repeat(first_lengths, counts), bounds)] = False
        axes.append(first_lengths)

        bounds = offsets_of(lengths)[bounds]
        items = items.flatten()
        if (valid := validity(items)) is not None:
            is_even[_rows_at(~valid, bounds)] = False
            bounds = offsets_of(valid.view(np.int8))[bounds]
            items = items.drop_null()
    return np.stack(axes, axis=1), is_even, items


def _rows_at(items: Mask, bounds: Integers) -> Integers:
    return np.searchsorted(bounds, np.flatnonzero(items), side="right") - 1


def _cut(values: np.ndarray, lengths: Integers) -> Iterable[np.ndarray]:
    bounds = offsets_of(lengths).tolist()
    return map(values.__getitem__, map(slice, bounds, bounds[1:]))


def _objects(values: Iterable[object]) -> np.ndarray:
    # `np.array` would look into each value.
    return np.fromiter(values, object)
