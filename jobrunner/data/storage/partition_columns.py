"""Partition columns from directory names, as written by Hive and Spark: `orders/day=2026-12-20/part-0.parquet`.

Values are strings unless `Csv.types` or the manifest of a jobrunner output declares a type. A column of the same name
in the file takes precedence.

Names are written in the only encoding that DuckDB, Polars, pyarrow, Spark and Ray all read: ASCII other than letters,
digits and `-_.~` is percent-encoded, and all other characters stay as they are. Spark would decode escaped non-ASCII
bytes as Latin-1.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from datetime import date
from functools import lru_cache
from typing import Any
from urllib.parse import unquote

from jobrunner.support.errors import SpecError
from jobrunner.support.spec.column_types import ColumnType
from jobrunner.support.spec.plan_values import InputFile

# The column types that directory names can hold, with the names of their Arrow types.
PARTITION_TYPES = {
    "null": "string",
    "str": "string",
    "date": "date32",
    "int": "int64",
    "uint": "uint64",
    "int8": "int8",
    "int16": "int16",
    "int32": "int32",
    "uint8": "uint8",
    "uint16": "uint16",
    "uint32": "uint32",
}

_NULL = "__HIVE_DEFAULT_PARTITION__"
_ESCAPED = re.compile(r"(?![A-Za-z0-9_.~-])[\x00-\x7f]")
_NAME_BYTES_MAX = 255  # For one path component, on all common file systems.


def check_partition_names(names: Sequence[str]) -> None:
    """Raise SpecError unless these can be the names of partition columns."""
    for name in names:
        if not isinstance(name, str) or not name.isprintable() or name[:1] in "_." or _ESCAPED.search(name):
            rule = "use letters, digits and -_.~, and do not start with _ or ., which readers would skip"
            raise SpecError(f"a partition column cannot have the name {name!r}; {rule}")
    if len(set(map(str.lower, names))) < len(names):
        raise SpecError(f"the names of the partition columns {list(names)} must differ in more than case")


def describe_hidden_field(partition_by: Sequence[str], fields: Iterable[str]) -> str:
    """Describe a field that a partition column would replace in readers that ignore case, or return ""."""
    columns = {name.lower(): name for name in partition_by}
    for field in fields:
        column = columns.get(field.lower(), field)
        if column != field:
            reason = "so DuckDB and Spark would read only one of them; rename one"
            return f"partition_by: the fields {column!r} and {field!r} differ only in case, {reason}"
    return ""


def partition_directory(name: str, value: str | int | date | None) -> str:
    """Return the directory name for a value of a partition column. Raises ValueError if readers would misread it."""
    if value in ("", _NULL):
        raise ValueError(f"field {name!r} is {value!r}, which readers take for null or refuse; use None, or other text")
    if value is None:
        text = _NULL
    else:
        text = _ESCAPED.sub(lambda match: f"%{ord(match[0]):02X}", str(value))
    if len(f"{name}={text}".encode()) > _NAME_BYTES_MAX:
        raise ValueError(
            f"field {name!r} is {value!r:.60}..., too long for a directory name of {_NAME_BYTES_MAX} bytes"
        )
    return f"{name}={text}"


def path_columns(url: str) -> dict[str, str | None]:
    """Return the partition columns in a path, outermost directory first."""
    if "=" not in url:
        return {}
    return _directory_columns(url.rpartition("/")[0])


@lru_cache(maxsize=4_096)
def _directory_columns(directory: str) -> dict[str, str | None]:
    pairs = [part.partition("=") for part in directory.split("/") if "=" in part[1:]]
    return {unquote(name): None if value == _NULL else unquote(value) for name, _, value in pairs}


def file_columns(file: InputFile) -> dict[str, str | None]:
    """Return a file's partition columns. Those in a link's path override those of its target."""
    if file.link:
        return path_columns(file.url) | path_columns(file.link)
    return path_columns(file.url)


def file_column_types(file: InputFile) -> dict[str, str]:
    known_types = dict(file.partition_types)
    return {name: known_types.get(name, "string") for name in file_columns(file)}


def partition_types(name: str, columns: Mapping[str, ColumnType]) -> dict[str, str]:
    """Return the Arrow type names of the partition columns in a part's name, given the types of its output."""
    return {column: PARTITION_TYPES.get(str(columns.get(column)), "string") for column in path_columns(name)}


def typed_values(texts: Mapping[str, str | None], types: Mapping[str, str]) -> dict[str, Any]:
    return {name: typed_value(text, types.get(name, "string")) for name, text in texts.items()}


def typed_value(text: str | None, kind: str) -> str | int | date | None:
    """Convert the value of a partition column, given the name of its Arrow type."""
    if text is None or kind == "string":
        return text
    if kind.startswith("date32"):
        return date.fromisoformat(text)
    return int(text)
