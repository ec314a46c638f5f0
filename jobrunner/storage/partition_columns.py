"""Partition columns from directory names, as written by Hive and Spark: `orders/day=2026-12-20/part-0.parquet`.

Values are strings unless `Csv.types` declares a type. A column of the same name in the file takes precedence.
"""

from collections.abc import Container, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any

from jobrunner.errors import BadInput
from jobrunner.spec.plan_values import InputFile

_NULL = "__HIVE_DEFAULT_PARTITION__"


@lru_cache(maxsize=256)
def path_columns(url: str) -> dict[str, str | None]:
    """Return the partition columns in a path, outermost directory first."""
    if "=" not in url:
        return {}
    from urllib.parse import unquote  # Spark percent-encodes some characters, such as %3A.

    pairs = [part.partition("=") for part in url.split("/")[:-1] if "=" in part[1:]]
    return {unquote(name): None if value == _NULL else unquote(value) for name, _, value in pairs}


def file_columns(file: InputFile) -> dict[str, str | None]:
    """Return a file's partition columns. Those in a link's path override those of its target."""
    return path_columns(file.url) | path_columns(file.link) if file.link else path_columns(file.url)


class WithPathColumns:
    """A wrapper that adds partition columns to a source of dicts or record batches."""

    def __init__(self, source: Any, wanted: Sequence[str], types: Mapping[str, str]) -> None:
        """`wanted` selects the columns (all if empty). `types` declares the numeric ones."""
        self._source, self._wanted, self._types = source, wanted, types
        self.position = source.position

    @property
    def url(self) -> str:
        return str(self._source.url)

    def __iter__(self) -> Iterator[list[Any]]:
        for records in self._source:
            columns = self._columns(records[0]) if records else {}
            yield [{**columns, **record} for record in records] if columns else records

    def batches(self) -> Iterator[Any]:
        import pyarrow as pa

        for batch in self._source.batches():
            for name, value in self._columns(batch.schema.names).items():
                scalar = pa.scalar(value, self._types.get(name, "string"))
                batch = batch.append_column(name, pa.repeat(scalar, len(batch)))
            yield batch

    def _columns(self, own: Container[str]) -> dict[str, Any]:
        """Return the partition columns to add, excluding the file's `own` columns."""
        return {
            name: self._typed(name, value) if name in self._types else value
            for name, value in file_columns(self._source.file).items()
            if name not in own and (not self._wanted or name in self._wanted)
        }

    def _typed(self, name: str, text: str | None) -> Any:
        import pyarrow as pa

        try:
            return pa.scalar(text or None, "string").cast(self._types[name]).as_py()
        except ValueError as error:
            why = f"column {name} in its path: {text!r} is not a valid {self._types[name]}"
            raise BadInput(f"{self.url}: {why}", url=self.url, offset=0) from error
