"""The keys of whole chunks, as byte strings for the table operators. They follow the rules of `operators/keys.py`.

A key has the same bytes whatever other keys its chunk has, so tasks agree on order and hashes without a common type.
"""

from collections.abc import Iterator, Sequence
from itertools import chain, count, repeat
from typing import Any

import pyarrow as pa

from jobrunner.data.columns.arrow import binary_column, binary_contents, binary_scalar, wrap_binary
from jobrunner.data.columns.rows import shared_fields
from jobrunner.dataset.operators.keys import (
    are_canonical,
    as_shuffle_key,
    canonical,
    descending_name,
    sort_encoder,
    with_text_uuids,
)
from jobrunner.dataset.operators.records.chunks import Chunk
from jobrunner.dataset.operators.records.evaluation import ChunkEvaluator
from jobrunner.dataset.operators.records.key_families import KeyFamily, families_of
from jobrunner.dataset.operators.records.key_reader import KeyReader
from jobrunner.dataset.operators.tables.keys import encoded_keys, joined_bytes
from jobrunner.dataset.plan.graph import Directions, Key
from jobrunner.engine.functions.keys import encode_key, encode_keys
from jobrunner.engine.runtime.progress import Steps


class TupleKeys(Sequence[tuple[object, ...]]):
    """Keys of several fields, which stay apart because they are encoded field by field."""

    def __init__(self, fields: list[Sequence[object]]) -> None:
        self.fields = fields

    def __len__(self) -> int:
        return len(self.fields[0])

    def __getitem__(self, row: Any) -> tuple[object, ...]:  # type: ignore[override]
        return tuple(field[row] for field in self.fields)

    def __iter__(self) -> Iterator[tuple[object, ...]]:
        return zip(*self.fields, strict=True)


class ChunkKeys:
    """Reads the keys of chunks in one task."""

    def __init__(self, key: Key) -> None:
        self._key = key
        self._reader = KeyReader(key)
        self._evaluator = ChunkEvaluator(key.method, key.values)
        self._steps = Steps()

    def read(self, chunk: Chunk) -> Sequence[Any]:
        """Return the `canonical` key of each record. Raises NonRetryableError, and any error of a key function."""
        keys: Sequence[object]
        if self._key.function is not None:
            records = chain.from_iterable(self._reader.runs(chunk.replay(self._steps)))
            keys = [self._reader.key_of(record) for record in records]
        elif self._key.is_whole_record:
            keys = chunk.rows() if chunk.are_dicts else canonical_keys(chunk.rows())
        else:
            fields = [canonical_keys(column.values()) for column in self._evaluator.evaluate(chunk)]
            keys = TupleKeys(fields) if self._key.is_tuple else fields[0]
        return list(map(with_text_uuids, keys)) if self._key.has_text_uuids else keys


def canonical_keys(values: Sequence[Any]) -> Sequence[object]:
    are_tuples = bool(values) and type(values[0]) is tuple and set(map(type, values)) == {tuple}
    scalars = list(chain.from_iterable(values)) if are_tuples else values
    return values if are_canonical(scalars) else list(map(canonical, values))


def _have_tuples(keys: Sequence[object]) -> bool:
    return any(issubclass(kind, tuple) for kind in set(map(type, keys)))


def _tuple_fields(keys: Sequence[Any]) -> list[Sequence[object]]:
    """Return the values at each position if all keys are tuples of one length, and otherwise []."""
    if isinstance(keys, TupleKeys):
        return keys.fields
    if set(map(type, keys)) == {tuple} and len(set(map(len, keys))) == 1:
        return list(zip(*keys, strict=True))
    return []


def key_families(keys: Sequence[object]) -> set[KeyFamily]:
    """Like `families_of`, but fast for the keys that `ChunkKeys` has read."""
    fields = _tuple_fields(keys)
    return set().union(*map(families_of, fields, count())) if fields else families_of(keys)


def _inside(encoded_tuple: bytes, parts: Sequence[pa.Array]) -> pa.Array:
    """Append elements to an encoded tuple, before its terminator."""
    return joined_bytes(binary_scalar(encoded_tuple[:-1]), *parts, binary_scalar(encoded_tuple[-1:]))


def join_keys(keys: Sequence[object]) -> pa.Array:
    """Encode keys as the shuffle does. None, and a tuple that contains None, match nothing and become null."""
    if fields := _tuple_fields(keys):
        return _inside(encode_key(()), [encoded_keys(values, is_nested=True) for values in fields])
    if _have_tuples(keys):
        keys = [None if isinstance(key, tuple) and any(item is None for item in key) else key for key in keys]
    return encoded_keys(keys)


def sort_keys(keys: Sequence[object], descending: Directions) -> pa.Array:
    """Return the results of `sort_encoder`."""
    encode = sort_encoder(descending)
    fields = _tuple_fields(keys)
    if not isinstance(descending, bool):
        return joined_bytes(*map(sort_keys, fields, descending))
    if fields:
        return _inside(encode(()), list(map(sort_keys, fields, repeat(descending))))
    if _have_tuples(keys):
        return binary_column(list(map(encode, keys)))

    encoded = joined_bytes(encoded_keys(keys, is_nested=True), binary_scalar(b"\0"))
    if not descending:
        return encoded.fill_null(binary_scalar(encode(None)))

    inverted_none = bytes(byte ^ 0xFF for byte in encode(None))
    contents, offsets = binary_contents(encoded.fill_null(binary_scalar(inverted_none)))
    return wrap_binary(~contents, offsets)


def distinct_keys(keys: Sequence[Any]) -> pa.Array:
    """Encode the results of `as_shuffle_key`, as elements of a tuple."""
    if fields := _tuple_fields(keys):
        return _inside(encode_key(as_shuffle_key(())), list(map(distinct_keys, fields)))

    named_fields = shared_fields(keys) if set(map(type, keys)) == {dict} else None
    if not named_fields:
        return encode_keys(_shuffle_keys(keys), nested=True)

    parts = []
    for name in sorted(named_fields, key=descending_name, reverse=True):
        label = binary_scalar(encode_key(descending_name(name), nested=True))
        values = encoded_keys(_shuffle_keys(named_fields[name]), is_nested=True)
        # A field that is None is left out, like a missing one.
        parts.append(joined_bytes(label, values).fill_null(binary_scalar(b"")))
    return _inside(encode_key(as_shuffle_key({})), parts)


def _shuffle_keys(values: Sequence[object]) -> Sequence[object]:
    return values if are_canonical(values) else list(map(as_shuffle_key, values))
