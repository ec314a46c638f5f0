"""Filters (functions that transform blocks of lines) that stand in for Hadoop's own mapper and reducer classes.

They read and write lines in which INTERNAL_SEPARATOR separates the key from the value.
"""

import math
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from decimal import Decimal
from functools import reduce
from operator import add

import msgspec

from jobrunner.compat.lines import INTERNAL_FIELDS, INTERNAL_SEPARATOR, groups_of, runs_of
from jobrunner.compat.workspace import Workspace
from jobrunner.support.errors import NonRetryableError, SpecError

_FIELD_RANGE = re.compile(r"(\d{1,4})|(\d{0,4})-(\d{0,4})", re.ASCII)


def java_double(number: float) -> str:
    """Format a number as Java's Double.toString() does."""
    if math.isnan(number):
        return "NaN"
    if math.isinf(number):
        return "Infinity" if number > 0 else "-Infinity"
    if number == 0 or 1e-3 <= abs(number) < 1e7:
        return repr(number)
    exact = Decimal(repr(number))
    digits = "".join(map(str, exact.as_tuple().digits)).rstrip("0")
    sign = "-" if number < 0 else ""
    return f"{sign}{digits[0]}.{digits[1:] or 0}E{exact.adjusted()}"


def _utf16_sort_key(value: bytes) -> bytes:
    return value.decode("utf-8", "replace").encode("utf-16-be")


def _histogram(values: Iterator[bytes]) -> bytes:
    """Describe the frequencies of values: their number, minimum, median, maximum, mean and standard deviation."""
    frequencies = Counter[bytes]()
    for value, repeats in Counter(values).items():
        item, tab, count = value.rpartition(b"\t")
        if tab:
            frequencies[item] += repeats * int(count)
        else:
            frequencies[value] += repeats
    counts = sorted(frequencies.values())
    mean = sum(counts) / len(counts)
    # Unlike sum() since Python 3.12, this rounds after each addition, as Java does.
    squares = reduce(add, ((count - mean) * (count - mean) for count in counts))
    deviation = math.sqrt(squares / len(counts))
    median = counts[len(counts) // 2]
    report = len(counts), counts[0], median, counts[-1], java_double(mean), java_double(deviation)
    return "\t".join(map(str, report)).encode()


_AGGREGATORS: dict[str, Callable[[Iterator[bytes]], bytes]] = {
    "LongValueSum": lambda values: b"%d" % sum(map(int, values)),
    "LongValueMax": lambda values: b"%d" % max(map(int, values)),
    "LongValueMin": lambda values: b"%d" % min(map(int, values)),
    "DoubleValueSum": lambda values: java_double(reduce(add, map(float, values), 0.0)).encode(),
    "StringValueMax": lambda values: max(values, key=_utf16_sort_key),
    "StringValueMin": lambda values: min(values, key=_utf16_sort_key),
    "UniqValueCount": lambda values: b"%d" % len(set(values)),
    "ValueHistogram": _histogram,
}
_AGGREGATORS_BY_LOWER_CASE = {name.lower().encode(): function for name, function in _AGGREGATORS.items()}


def aggregate(blocks: Iterator[bytes], workspace: Workspace) -> Iterator[bytes]:
    """Reduce the values of each key `Type:id` with the aggregator `Type`, like `-reducer aggregate`.

    Raises NonRetryableError.
    """
    for key, values in groups_of(runs_of(blocks, INTERNAL_FIELDS, values=True)):  # Groups adjacent lines by key.
        kind, colon, name = key.partition(b":")
        aggregator = _AGGREGATORS_BY_LOWER_CASE.get(kind.lower())
        if not colon or aggregator is None:
            form = f"TYPE:NAME, where TYPE is one of {', '.join(_AGGREGATORS)}"
            raise NonRetryableError(f"reducer aggregate: the key {key!r:.200} must have the form {form}")
        try:
            yield name + INTERNAL_SEPARATOR + aggregator(values) + b"\n"
        except ValueError as error:
            raise NonRetryableError(
                f"reducer aggregate: a value of the key {key!r:.200} is not a number: {error}"
            ) from None


class FieldSelection(msgspec.Struct, frozen=True):
    """FieldSelectionMapReduce, which forms the key and the value from fields numbered from 0.

    `key` and `value` list the selected fields. Unless `rest` is None, the value also gets all fields from `rest` on.
    """

    is_mapper: bool
    separator: bytes
    key: tuple[int, ...]
    value: tuple[int, ...]
    rest: int | None

    @classmethod
    def parse(cls, name: str, spec: str, separator: bytes, *, is_mapper: bool) -> "FieldSelection":
        """Parse the property `name`, such as "2,0-1:3-". Raises SpecError."""
        key, value, *_ = (*spec.split(":"), "")
        key_fields, _ = _parse_fields(name, key)
        value_fields, rest = _parse_fields(name, value)
        has_value = bool(value_fields) or rest is not None
        if not is_mapper and not (key_fields and has_value):
            raise SpecError(f"{name} must select fields for both the key and the value, as in 0:1-, not {spec!r}")
        return cls(is_mapper=is_mapper, separator=separator, key=key_fields, value=value_fields, rest=rest)

    def __call__(self, blocks: Iterator[bytes], workspace: Workspace) -> Iterator[bytes]:
        separator = self.separator
        # The mapper joins its key and value without a separator, as in Hadoop.
        if self.is_mapper:
            separator = b""
        for block in blocks:
            lines = block.replace(INTERNAL_SEPARATOR, separator).split(b"\n")
            yield b"".join(map(self._select, lines[:-1]))

    def _select(self, line: bytes) -> bytes:
        fields = line.split(self.separator)
        while line and fields and not fields[-1]:  # Like Java's String.split().
            fields.pop()

        def pick(numbers: Iterable[int]) -> list[bytes]:
            return [fields[number] if number < len(fields) else b"" for number in numbers]

        key = pick(self.key)
        value = pick(self.value)
        if self.rest is not None:
            value += fields[self.rest :]
        if not self.key:
            key = value
            value = []
        return self.separator.join(key) + INTERNAL_SEPARATOR + self.separator.join(value) + b"\n"


def _parse_fields(name: str, spec: str) -> tuple[tuple[int, ...], int | None]:
    """Return the listed fields, and the start of the last open range."""
    fields: list[int] = []
    rest = None
    for entry in filter(None, spec.split(",")):
        match = _FIELD_RANGE.fullmatch(entry)
        if not match:
            raise SpecError(f"each field in {name} must have the form N, N-M or N-, not {entry!r}")
        single, first, last = match.groups()
        if single:
            fields.append(int(single))
        elif last:
            fields += range(int(first or 0), int(last) + 1)
        else:
            rest = int(first or 0)
    return tuple(fields), rest
