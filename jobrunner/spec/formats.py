"""Formats of input and output.

    input_format=    record of a function          columns of a batch function
    "text"           str, one line                 line
    Records(100)     bytes                         record
    Records(100,10)  (key, value) as bytes         key, value
    "csv"            dict of str                   those of the file (numbers where `types` say so)
    "jsonl"          any JSON value                those of the objects
    "parquet"        dict                          those of the file
    "sequence"       (key, value)                  key, value

    output_format=   what is written for a pair
    "text"           key<TAB>value
    "lines"          key and value without anything between, not escaped, as one line
    Records(100)     key and value as bytes, together of this length
    "csv"            a row: the key, then the value; of a tuple each element is a field
    "jsonl"          {"key": ..., "value": ...}
    "parquet", "arrow"  columns key and value

Users' modules import this module, so it must not import anything heavy.
"""

from typing import Any, Literal

import msgspec

from jobrunner.errors import SpecError


class Format(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    pass


class Text(Format, tag="text", frozen=True):
    """Lines on input, and `key<TAB>value` on output.

    `encoding` applies to input; "" selects the setting `input.encoding`.
    """

    encoding: str = ""


class Lines(Format, tag="lines", frozen=True):
    """Output only: one line per pair, with the key and value concatenated verbatim."""


class Records(Format, tag="records", frozen=True):
    """Records of `length` bytes without separators. The first `key` bytes are the key; 0 means no key."""

    length: int
    key: int = 0

    def __post_init__(self) -> None:
        if type(self.length) is not int or not 1 <= self.length <= 1 << 20:
            raise SpecError(f"Records: found a length of {self.length!r}, allowed: 1 to {1 << 20} bytes")
        if type(self.key) is not int or not 0 <= self.key <= self.length:
            raise SpecError(f"Records: found a key of {self.key!r}, allowed: 0 to {self.length} bytes")


class Csv(Format, tag="csv", frozen=True):
    """Delimited rows. A quoted field may contain delimiters, newlines and doubled quotes.

    The options apply to input. Output supports only `delimiter`, and has no header.

    - `columns`: the column names. By default they are read from the first row of each file.
    - `header`: whether the first row is a header. None means yes, unless `columns` is given. With neither a header nor
      `columns`, the names are f0, f1 and so on.
    - `types`: numeric columns, such as {"amount": "float64"}. All others are strings. Unknown names are rejected.
    - `quote`: the quote character; "" disables quoting.
    - `escape`: the character that escapes the next one.
    - `multiline`: do not split files. Otherwise a large file is rejected if a split boundary falls in a quoted field.
    - `ragged`: "fill" sets missing trailing fields to None, and drops extra fields that are empty.
    - `encoding`: as in Text.
    """

    columns: tuple[str, ...] = ()
    delimiter: str = ","
    types: dict[str, Literal["int64", "float64"]] = {}
    quote: str = '"'
    escape: str = ""
    multiline: bool = False
    encoding: str = ""
    header: bool | None = None
    ragged: Literal["fail", "fill"] = "fail"

    @property
    def has_header(self) -> bool:
        return not self.columns if self.header is None else self.header

    def __post_init__(self) -> None:
        for option, character in (
            ("delimiter", self.delimiter),
            ("quote", self.quote or "'"),
            ("escape", self.escape or "\\"),
        ):
            if not (
                isinstance(character, str) and len(character) == 1 and character.isascii() and character not in "\n\r"
            ):
                raise SpecError(f"Csv: found {option} {character!r}, allowed: one ASCII character other than a newline")
        if self.delimiter in (self.quote, self.escape) or (self.quote and self.quote == self.escape):
            raise SpecError(
                f"Csv: found {self.delimiter!r}, {self.quote!r} and {self.escape!r}, allowed: different ones"
            )
        if isinstance(self.columns, str) or len(set(self.columns)) < len(self.columns):
            raise SpecError(f"Csv: found columns {self.columns!r}, allowed: different names")
        if self.ragged not in ("fail", "fill"):
            raise SpecError(f"Csv: found ragged {self.ragged!r}, allowed: fail or fill")
        _check_types("Csv", self.types)


class JsonLines(Format, tag="jsonl", frozen=True):
    """One JSON value per line.

    `types` (input only) fixes the type of all numbers in a column, at any depth: {"price": "float64"} reads 10 as 10.0.
    """

    types: dict[str, Literal["int64", "float64"]] = {}
    encoding: str = ""

    def __post_init__(self) -> None:
        _check_types("JsonLines", self.types)


def _check_types(word: str, types: dict[str, Any]) -> None:
    for name, kind in types.items():
        if kind not in ("int64", "float64"):
            raise SpecError(f"{word}: found type {kind!r} of column {name!r}, allowed: int64 or float64")


class Parquet(Format, tag="parquet", frozen=True):
    """Parquet files. On input, only `columns` are read, if given, and files are split at row groups.

    Python times have microsecond precision, so per-record functions fail on nanosecond values. With
    `nanoseconds="drop"`, all functions receive microseconds.
    """

    columns: tuple[str, ...] = ()
    nanoseconds: Literal["fail", "drop"] = "fail"

    def __post_init__(self) -> None:
        if self.nanoseconds not in ("fail", "drop"):
            raise SpecError(f"Parquet: found nanoseconds {self.nanoseconds!r}, allowed: fail or drop")


class SequenceFile(Format, tag="sequence", frozen=True):
    """Input only: pairs of Hadoop's Text, numbers, BytesWritable and NullWritable."""


class Arrow(Format, tag="arrow", frozen=True):
    """Output only: an Arrow IPC file."""


InputFormat = Text | Records | Csv | JsonLines | Parquet | SequenceFile
OutputFormat = Text | Lines | Records | Csv | JsonLines | Parquet | Arrow

EXTENSIONS: dict[type[Format], str] = {
    Text: ".txt", Lines: ".txt", Records: ".bin", Csv: ".csv", JsonLines: ".jsonl",
    Parquet: ".parquet", Arrow: ".arrow",
}  # fmt: skip

_BOTH: dict[str, Any] = {"text": Text(), "csv": Csv(), "jsonl": JsonLines(), "parquet": Parquet()}
_INPUTS: dict[str, InputFormat] = {**_BOTH, "sequence": SequenceFile()}
_OUTPUTS: dict[str, OutputFormat] = {**_BOTH, "lines": Lines(), "arrow": Arrow()}


def input_format(value: object) -> InputFormat:
    """Resolve a name or format object to an input format. Raises SpecError."""
    result: Any = _INPUTS.get(value) if isinstance(value, str) else value
    if not isinstance(result, InputFormat):
        names = ", ".join(_INPUTS)
        raise SpecError(f"input_format: found {value!r}, allowed: {names}, or Records(length), Csv(...), Parquet(...)")
    return result


_OUTPUT_OPTIONS = {Text: (), Csv: ("delimiter",), JsonLines: (), Parquet: ()}


def output_format(value: object) -> OutputFormat:
    """Resolve a name or format object to an output format. Raises SpecError."""
    result: Any = _OUTPUTS.get(value) if isinstance(value, str) else value
    if not isinstance(result, OutputFormat):
        names = ", ".join(_OUTPUTS)
        raise SpecError(f"output_format: found {value!r}, allowed: {names}, or Records(length), Csv(...)")
    plain: Any = type(result)
    for name in result.__struct_fields__ if plain in _OUTPUT_OPTIONS else ():
        if name not in _OUTPUT_OPTIONS[plain] and getattr(result, name) != getattr(plain(), name):
            raise SpecError(f"output_format: found {plain.__name__}({name}=...), which is only for input")
    return result
