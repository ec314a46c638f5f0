"""Python values as input: `job.run(items=[...])` and `Input.from_items([...])`.

    split = pickle of a list │ pickle of a list │ ...

The items are pickled at submission, so every attempt gets its own copy of the same values. Their classes and functions
ship in the code bundle instead, so that tasks see the same class objects as the job's code. The pickles refer to them
by their index in the list `shared`.
"""

import io
import pickle
from collections.abc import Iterable, Iterator, Mapping, Sequence
from copy import copy
from types import FunctionType, ModuleType
from typing import Any

from jobrunner.data.formats.inputs import DataSource, InputFormat
from jobrunner.data.formats.lazy_imports import pa, value_batches
from jobrunner.data.formats.read_context import InputSplit, ReadContext, row_ranges
from jobrunner.data.formats.record_reader import RecordReader
from jobrunner.data.formats.source_kinds import MemorySource
from jobrunner.support.dates import Standard
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import RecordPosition
from jobrunner.support.ray_objects import refuse_ray_object

ITEMS_URL = "<items>"  # A placeholder for the input URL.

# Each pickled list is twice as long as the previous one, up to these limits.
_LIST_ITEMS_MAX = 4_096
_LIST_BYTES_MAX = 1 << 20


def check_items(items: object) -> Sequence[object]:
    """Return the items as a sequence. Raises SpecError for a string, a mapping, a table or a non-iterable."""
    kind = type(items).__name__
    if isinstance(items, str | bytes | bytearray) or not isinstance(items, Iterable):
        fix = "for files, use input="
    elif isinstance(items, Mapping):
        fix = "pass its keys(), values() or items()"
    elif hasattr(type(items), "columns") and not isinstance(items, tuple):
        # Tables iterate over their columns.
        fix = "pass its rows, as from to_pylist(), to_dicts() or to_dict('records'), or use from_arrow()"
    elif isinstance(items, list | tuple | range):
        return items
    else:
        return list(items)
    raise SpecError(f"the items must be a list or another iterable of records, not a value of type {kind}; {fix}")


class Items(InputFormat):
    """An input whose records are the given values. It ignores its URL. Raises SpecError."""

    def __init__(self, items: Iterable[object], shared: Iterable[object] = ()) -> None:
        self.items = check_items(items)
        self._shared = list(shared)  # Append-only, so that earlier splits stay valid.

    def __reduce__(self) -> tuple[object, ...]:
        # Tasks get the items through their splits.
        return Items, ((), self._shared)

    @property
    def shared_code(self) -> Sequence[object]:
        """The classes, functions and modules to which the items refer."""
        return self._shared

    def splits(self, urls: Sequence[str], context: ReadContext) -> Iterator[InputSplit]:
        """Yield `context.tasks` splits with equal item counts, or more if they would exceed `context.split_bytes`."""
        count = len(self.items)
        tasks = max(1, min(context.tasks, len(self.items)))
        for first, end in row_ranges(context, count, tasks):
            position = first
            list_length = 1
            data = bytearray()
            while position < end:
                chunk = list(self.items[position : min(position + list_length, end)])
                pickled = self._pickle(position, chunk)
                data += pickled
                position += len(chunk)
                fitting_items = max(1, len(chunk) * _LIST_BYTES_MAX // len(pickled))
                list_length = min(2 * list_length, _LIST_ITEMS_MAX, fitting_items)
                if position == end or len(data) >= context.split_bytes:
                    yield InputSplit(f"items[{first}:{position}]", bytes(data))
                    first = position
                    data = bytearray()

    def read_split(self, split: InputSplit, context: ReadContext) -> RecordReader:
        return _ItemReader(split.data, self._shared)

    def _pickle(self, first: int, items: list[object]) -> bytes:
        file = io.BytesIO()
        try:
            _ItemPickler(file, self._shared).dump((first, items))
        except Exception as error:
            # Pickling runs user-defined __reduce__ and __getstate__ methods.
            # Name the item that fails.
            if len(items) > 1:
                for number, item in enumerate(items, first):
                    self._pickle(number, [item])
            reason = " ".join(f"{type(error).__name__}: {error}".split())
            raise SpecError(f"items[{first}] cannot be sent to workers: {reason}") from error
        return file.getvalue()

    def open_source(self) -> DataSource:
        return MemorySource(self, self.items, len(self.items))


def _shared_object(index: int) -> object:
    # Never called: _ItemUnpickler replaces it with a lookup in `shared`.
    raise NotImplementedError


class _ItemPickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO, shared: list[object]) -> None:
        super().__init__(file, protocol=5)
        self._shared = shared
        self._indices = {id(value): index for index, value in enumerate(shared)}

    def reducer_override(self, value: object) -> Any:
        refuse_ray_object(value)
        if not isinstance(value, type | FunctionType | ModuleType) or value is _shared_object:
            return NotImplemented

        # The list outlives this run, and these two classes cannot be pickled while a test has frozen the time.
        if value is Standard.date or value is Standard.datetime:
            return NotImplemented

        if id(value) not in self._indices:
            self._indices[id(value)] = len(self._shared)
            self._shared.append(value)
        return _shared_object, (self._indices[id(value)],)


class _ItemUnpickler(pickle.Unpickler):
    def __init__(self, file: io.BytesIO, shared: list[object]) -> None:
        super().__init__(file)
        self._shared = shared

    def find_class(self, module: str, name: str) -> Any:
        if module == __name__ and name == _shared_object.__name__:
            return self._shared.__getitem__
        return super().find_class(module, name)


class _ItemReader(RecordReader):
    def __init__(self, data: bytes, shared: list[object]) -> None:
        self._data = data
        self._shared = shared
        self._first_index = 0

    def __iter__(self) -> Iterator[list[Any]]:
        file = io.BytesIO(self._data)
        while file.tell() < len(self._data):
            self._first_index, items = _ItemUnpickler(file, self._shared).load()
            yield items

    def batches(self) -> "Iterator[pa.RecordBatch]":
        """Convert all items at once, because the first lists are too short for useful batches."""
        lists = [(self._first_index, items) for items in self]
        self._first_index, _ = lists[0]
        for batch in value_batches.batches_of([item for _, items in lists for item in items]):
            yield batch
            self._first_index += len(batch)

    def position(self, record: int) -> RecordPosition:
        # An item has no byte offset.
        return RecordPosition(f"items[{self._first_index + record}]", -1)

    def positions(self, count: int) -> RecordReader:
        return copy(self)
