"""The functions that create a Dataset. None of them opens a file."""

from collections.abc import Iterable, Mapping, Sequence
from os import PathLike
from typing import TYPE_CHECKING, Any, Literal, TypeVar, cast

from msgspec.structs import replace

from jobrunner.client.job import Input
from jobrunner.data.formats.binary.whole_files import File, Files
from jobrunner.data.formats.database.format import Database
from jobrunner.data.formats.inputs import InputFormat
from jobrunner.data.formats.registry import input_format
from jobrunner.data.formats.schemas import SchemaLike
from jobrunner.data.formats.tabular.parquet import Parquet
from jobrunner.data.formats.textual.csv import Csv
from jobrunner.data.formats.textual.jsonl import JsonLines
from jobrunner.data.formats.textual.text import Text
from jobrunner.data.formats.values.arrow_data import ARROW_URL, ArrowData
from jobrunner.data.storage.urls import shown_url
from jobrunner.dataset.dataset import Dataset, Row
from jobrunner.dataset.plan import (
    ReadNode,
    called,
)
from jobrunner.protocol.run_options import Urls, parse_urls
from jobrunner.support.errors import SpecError
from jobrunner.support.public_calls import public_call
from jobrunner.support.spec.plan_values import BadRecordPolicy, OnChanged

if TYPE_CHECKING:
    import pyarrow as pa

T = TypeVar("T")

_SHOWN_CHARS = 60


@public_call
def read(
    urls: Urls,
    format: InputFormat | str,
    *,
    on_error: BadRecordPolicy | None = None,
    incremental: bool = False,
    on_changed: OnChanged = "fail",
) -> Dataset[Any]:
    """Return the records of any `input_format` of `Job`, such as "avro" or an instance of your own format."""
    return _read("read", urls, input_format(format), on_error=on_error, incremental=incremental, on_changed=on_changed)


@public_call
def read_text(
    urls: Urls,
    *,
    encoding: str = "",
    on_error: BadRecordPolicy | None = None,
    incremental: bool = False,
    on_changed: OnChanged = "fail",
) -> Dataset[str]:
    """Return the lines of text files, without their terminators. For `encoding`, see `Text`."""
    return _read(
        "read_text", urls, Text(encoding=encoding), on_error=on_error, incremental=incremental, on_changed=on_changed
    )


@public_call
def read_csv(
    urls: Urls,
    *,
    columns: Sequence[str] = (),
    delimiter: str = "",
    names: Sequence[str] = (),
    header: bool | None = None,
    types: "Mapping[str, str | pa.DataType] | None" = None,
    include_file_paths: str | None = None,
    infer_types: bool = True,
    null_values: Sequence[str] = (),
    quote: str = '"',
    escape: str = "",
    multiline: bool = False,
    ragged: Literal["fail", "fill"] = "fail",
    encoding: str = "",
    on_error: BadRecordPolicy | None = None,
    incremental: bool = False,
    on_changed: OnChanged = "fail",
) -> Dataset[Row]:
    """Return the rows of CSV files as dicts. Numbers, booleans, dates and times are inferred from a sample.

        read_csv("orders/", null_values=["NA"], types={"zip": "string"})

    `Csv` describes the options of the format. Raises SpecError if one is invalid.
    """
    format = Csv(
        columns=columns,
        delimiter=delimiter,
        names=names,
        header=header,
        types=cast(dict[str, object], types or {}),
        _path_column=include_file_paths,
        infer_types=infer_types,
        null_values=null_values,
        quote=quote,
        escape=escape,
        multiline=multiline,
        ragged=ragged,
        encoding=encoding,
    )
    return _read("read_csv", urls, format, on_error=on_error, incremental=incremental, on_changed=on_changed)


@public_call
def read_json(
    urls: Urls,
    *,
    schema: SchemaLike = None,
    columns: Sequence[str] = (),
    types: "Mapping[str, str | pa.DataType] | None" = None,
    include_file_paths: str | None = None,
    encoding: str = "",
    on_error: BadRecordPolicy | None = None,
    incremental: bool = False,
    on_changed: OnChanged = "fail",
) -> Dataset[Any]:
    """Return the value on each line of JSON Lines files, or the items of files that hold one JSON array.

    `JsonLines` describes the options of the format. Raises SpecError if one is invalid.
    """
    format = JsonLines(
        schema=schema,
        columns=columns,
        types=cast(dict[str, object], types or {}),
        _path_column=include_file_paths,
        encoding=encoding,
    )
    return _read("read_json", urls, format, on_error=on_error, incremental=incremental, on_changed=on_changed)


@public_call
def read_parquet(
    urls: Urls,
    *,
    columns: Sequence[str] = (),
    types: "Mapping[str, str | pa.DataType] | None" = None,
    include_file_paths: str | None = None,
    nanoseconds: Literal["fail", "drop"] = "fail",
    incremental: bool = False,
    on_changed: OnChanged = "fail",
) -> Dataset[Row]:
    """Return the rows of Parquet files as dicts. Only `columns` are read, if given. See also `Parquet`."""
    format = Parquet(
        columns=cast(tuple[str, ...], columns),
        nanoseconds=nanoseconds,
        types=cast(dict[str, object], types or {}),
        _path_column=include_file_paths,
    )
    return _read("read_parquet", urls, format, incremental=incremental, on_changed=on_changed)


@public_call
def read_delta(
    url: Urls,
    *,
    version: int | None = None,
    columns: Sequence[str] = (),
    incremental: bool = False,
    on_changed: OnChanged = "fail",
) -> Dataset[Row]:
    """Return the rows of a Delta Lake table. It needs the extra `delta`.

    `version` defaults to the one that is current when the job is submitted. Only `columns` are read, if given.

    With `incremental`, a job that writes another table reads only the rows that were appended since its last commit.
    Deleted or changed rows then fail the job. `on_changed="skip"` ignores deletions that have added no data file.
    """
    from jobrunner.data.formats.lakehouse.formats import Delta

    format = Delta(version=version, columns=cast(tuple[str, ...], columns))
    return _read("read_delta", url, format, incremental=incremental, on_changed=on_changed)


@public_call
def read_iceberg(
    table: str,
    *,
    catalog: str | PathLike[str] | Mapping[str, str] | None = None,
    snapshot: int | None = None,
    columns: Sequence[str] = (),
    incremental: bool = False,
    on_changed: OnChanged = "fail",
) -> Dataset[Row]:
    """Return the rows of an Iceberg table such as "shop.sales". It needs the extra `iceberg`.

    For `catalog`, see `Iceberg`. `snapshot` defaults to the one that is current when the job is submitted. The
    other options are those of `read_delta`.
    """
    from jobrunner.data.formats.lakehouse.formats import Iceberg

    format = Iceberg(catalog=catalog, snapshot=snapshot, columns=cast(tuple[str, ...], columns))
    return _read("read_iceberg", table, format, incremental=incremental, on_changed=on_changed)


@public_call
def read_database(
    url: str,
    table: str | None = None,
    *,
    query: str | None = None,
    partition_on: str | None = None,
    columns: Sequence[str] = (),
) -> Dataset[Row]:
    """Return the rows of a table, or of a SELECT, in PostgreSQL or SQLite. It needs the extra of that name.

    With `partition_on`, a column of numbers, dates or times, each slot reads one range of its values in a transaction
    of its own. Otherwise one task reads all rows. For the other parameters, see `Database`. Raises SpecError.
    """
    names = cast(tuple[str, ...], columns)
    format = Database(url, table=table, query=query, partition_on=partition_on, columns=names)
    if not format.own_urls:
        raise SpecError("read_database: found neither table nor query, allowed: one of them")
    return _read("read_database", format.own_urls, format)


@public_call
def read_files(urls: Urls, *, incremental: bool = False, on_changed: OnChanged = "fail") -> Dataset[File]:
    """Return one `File` for each file. Its content is read only on request."""
    return _read("read_files", urls, Files(), incremental=incremental, on_changed=on_changed)


@public_call
def from_items(items: Iterable[T]) -> Dataset[T]:
    """Return the given values, which must be picklable. They are stored with the job when it is submitted."""
    if isinstance(items, list):
        items = items.copy()  # The caller may refill the list before the job runs.
    return Dataset(ReadNode(called("from_items"), (), Input.from_items(items)))


@public_call
def from_arrow(data: object) -> Dataset[Row]:
    """Return the rows of anything with `__arrow_c_stream__`, such as a table of pyarrow, pandas, Polars or DuckDB.

    The data is read now, and is stored with the job when that is submitted. A pandas index is kept only if it has a
    name. Raises SpecError.
    """
    return Dataset(ReadNode(called("from_arrow"), (), Input(ARROW_URL, ArrowData.read_from(data))))


def _read(
    method: str,
    urls: Urls,
    format: InputFormat,
    *,
    on_error: BadRecordPolicy | None = None,
    incremental: bool = False,
    on_changed: OnChanged = "fail",
) -> Dataset[Any]:
    parsed = parse_urls("urls", urls)
    if not parsed:
        raise SpecError(f"{method}: found no input, allowed: at least one file, glob, directory or URL")
    if type(format) is Csv and format.infer_types is None:  # Files that cannot be sampled must not silently give text.
        format = replace(format, infer_types=True)
    first = shown_url(parsed[0])
    if len(first) > _SHOWN_CHARS:
        first = f"...{first[-_SHOWN_CHARS:]}"
    shown = repr(first)
    if len(parsed) > 1:
        shown += ", ..."
    return Dataset(
        ReadNode(
            called(method, shown),
            (),
            Input(parsed, format, on_error=on_error, incremental=incremental, on_changed=on_changed),
        )
    )
