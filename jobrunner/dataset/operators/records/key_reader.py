"""Reading the key of each record."""

from collections import deque
from collections.abc import Callable, Iterator
from operator import itemgetter
from typing import Any

from msgspec.structs import replace

from jobrunner.dataset.operators.fields import FieldReader, blame
from jobrunner.dataset.operators.keys import CANONICAL_TYPES, canonical
from jobrunner.dataset.operators.records.float_marks import on_unmarked_records
from jobrunner.dataset.plan.graph import Key
from jobrunner.engine.functions.user_function import TimedCalls, UserFunction, prepare_callable
from jobrunner.engine.runtime.progress import Steps
from jobrunner.support.errors import NonRetryableError


def keyed_records(key_spec: Key, records: Iterator[object]) -> Iterator[tuple[Any, object]]:
    """Yield (key, record) for each record. Keys are made canonical: for example, pandas' missing values become None."""
    reader = KeyReader(key_spec)
    for run in reader.runs(reader.prepare(records)):
        read = reader.read
        for record in run:
            try:
                key = read(record)
            except Exception as error:
                key = reader.recover(record, error)
                read = reader.read
            if type(key) not in CANONICAL_TYPES:
                key = canonical(key)
            yield key, record


class KeyReader:
    """Reads the keys of records. Pass the records through `prepare` and `runs`, and call `read` on each in order.

    If `read` raises, call `recover`, which may replace `read` with a faster function. This keeps the common case, a
    dict with all the fields, free of calls to Python code.
    """

    def __init__(self, key: Key) -> None:
        self.key = key
        self._names = [field for field in key.fields if isinstance(field, str)]
        self._fields = FieldReader(key.method, self._names)
        self._computed: deque[object] = deque()  # The values of the expressions, record by record.
        self.read: Callable[[Any], Any] = _raise_lookup_error  # Makes the first record go through `recover`.
        self._calls: TimedCalls | None = None
        if key.function is not None:
            function = _prepare_key_function(key)
            self._calls = TimedCalls(function.call, function.label, returns_iterable=False)
            self.read = function.call
        elif not key.fields:
            self.read = lambda record: ()

    def runs(self, records: Iterator[object]) -> Iterator[Iterator[object]]:
        """Yield runs of consecutive records. `read` may change between runs, so that a key function can be timed."""
        if self._calls is None:
            yield records
            return
        for call, run in self._calls.runs(records):
            self.read = call
            yield run

    def prepare(self, records: Iterator[object]) -> Iterator[object]:
        """Return the records to pass to `read`. Key expressions are evaluated ahead, on chunks of copied records."""
        if self.key.expressions:
            return self._evaluate_expressions(records)
        return records

    def _evaluate_expressions(self, records: Iterator[object]) -> Iterator[object]:
        from jobrunner.dataset.operators.records.chunks import chunks_of
        from jobrunner.dataset.operators.records.evaluation import ChunkEvaluator

        evaluator = ChunkEvaluator(self.key.method, self.key.expressions)
        steps = Steps()
        for chunk in chunks_of(records):
            columns = [column.values() for column in evaluator.evaluate(chunk)]
            for values in zip(*columns, strict=True):
                self._computed.extend(values)
            yield from chunk.replay(steps)

    def key_of(self, record: object) -> Any:
        """Return the `canonical` key of the next record. This is simpler than `read` and `recover`, but slower."""
        try:
            key = self.read(record)
        except Exception as error:
            key = self.recover(record, error)
        return canonical(key)

    def recover(self, record: object, error: Exception) -> Any:
        """Return the key of a record for which `read` has raised `error`, or raise the error of a key function."""
        key = self.key
        if key.function is not None or isinstance(error, NonRetryableError):
            raise blame(error, record)
        result = self._read_any(record)
        if not self._fields.unseen:
            # Each name has occurred in some record, so none can be misspelled.
            has_only_names = 0 < len(self._names) == len(key.fields)
            # itemgetter returns a tuple only for several names.
            shape_matches = key.is_tuple == (len(key.fields) > 1)
            if type(record) is dict and has_only_names and shape_matches:
                self.read = itemgetter(*self._names)
            else:
                self.read = self._read_any
        return result

    def _read_any(self, record: object) -> object:
        values = []
        for field in self.key.fields:
            if field is None:
                values.append(record)
            elif isinstance(field, str):
                values.append(self._fields.field(record, field))
            else:
                values.append(self._computed.popleft())
        if self.key.is_tuple or not values:
            return tuple(values)
        return values[0]


def _prepare_key_function(key: Key) -> UserFunction:
    function = prepare_callable(key.function, "key")
    if function.setup is not None or function.close is not None:
        raise NonRetryableError(
            f"{key.method}: a key function cannot have setup() or close(); compute the key with map() first"
        )
    if key.mark_depth:
        return replace(function, call=on_unmarked_records(function.call, key.mark_depth))
    return function


def _raise_lookup_error(record: object) -> object:
    raise LookupError
