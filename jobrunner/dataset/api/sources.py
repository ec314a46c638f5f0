"""The functions that create a Dataset. None of them opens a file."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from os import PathLike
from typing import TYPE_CHECKING, Any, Literal, TypeVar, cast

from jobrunner.client.job import Input
from jobrunner.connectors.database.address import refuse_sqlalchemy
from jobrunner.connectors.database.format import Database
from jobrunner.connectors.delta.format import Delta
from jobrunner.connectors.iceberg.format import Iceberg
from jobrunner.data.columns.missing_text import with_missing_text
from jobrunner.data.formats.binary.whole_files import File, Files
from jobrunner.data.formats.csv.spellings import OTHER_COLUMNS
from jobrunner.data.formats.inputs import InputFormat
from jobrunner.data.formats.lazy_imports import arrow_types, object_reuse, pa, value_batches
from jobrunner.data.formats.options import with_hints
from jobrunner.data.formats.registry import input_format
from jobrunner.data.formats.schemas import SchemaLike, declared_schema
from jobrunner.data.formats.tabular.parquet import Parquet
from jobrunner.data.formats.textual.csv import Csv
from jobrunner.data.formats.textual.csv_options import BuiltInCsvSource
from jobrunner.data.formats.textual.jsonl import JsonLines
from jobrunner.data.formats.textual.text import Text
from jobrunner.data.formats.values.arrow_data import ARROW_URL, ArrowData
from jobrunner.data.formats.values.items import check_items
from jobrunner.data.storage.urls import shown_url
from jobrunner.dataset.api.dataset import Dataset, Row, new_dataset
from jobrunner.dataset.plan.graph import call_site
from jobrunner.dataset.plan.nodes import ReadNode
from jobrunner.protocol.run_options import Urls, parse_urls
from jobrunner.support.errors import SpecError
from jobrunner.support.public_calls import public_call
from jobrunner.support.spec.plan_values import BadRecordPolicy, OnChanged

if TYPE_CHECKING:
    import pyarrow as pa

T = TypeVar("T")

_SHOWN_URL_CHARS = 60


@public_call
def read(
    urls: Urls,
    format: InputFormat | str,
    *,
    on_error: BadRecordPolicy | None = None,
    incremental: bool = False,
    on_changed: OnChanged = "fail",
) -> Dataset[Any]:
    """Return a dataset of the records in any format.

    Args:
        urls: A file, directory, glob or URL, or a list of them.
        format: A name such as "avro", "orc", "arrow" or "warc", or an `InputFormat`, which may be your own.
        on_error: What happens to a record that cannot be parsed. "fail" fails the job, "skip" drops it, and "keep" also
            stores it for `open_output(output, name="bad_records")`. By default, the setting `input.bad_records`.
        incremental: Read only the files that no earlier job has loaded into the Delta or Iceberg table being written.
        on_changed: With `incremental`, "fail" refuses changed input, "skip" ignores it, and "load" takes it as new.

    Raises:
        SpecError: An argument is invalid. The input itself is checked when the dataset runs.

    Examples:
        >>> result = jr.from_items([{"n": 1}]).write("numbers", "arrow")
        >>> jr.read("numbers", "arrow").collect()
        [{'n': 1}]
    """
    return _read("read", urls, input_format(format), on_error=on_error, incremental=incremental, on_changed=on_changed)


@public_call
def read_text(
    urls: Urls,
    *,
    delimiter: str = "",
    encoding: str = "",
    on_error: BadRecordPolicy | None = None,
    incremental: bool = False,
    on_changed: OnChanged = "fail",
) -> Dataset[str]:
    r"""Return a dataset of the lines of text files, without their terminators. The files may be compressed.

    Args:
        urls: A file, directory, glob or URL, or a list of them.
        delimiter: The text that ends a record of several lines, such as "\n\n". Its \n also matches \r\n.
        encoding: The name of a codec. By default, the setting `input.encoding`, which is UTF-8.
        on_error: What happens to a record that cannot be parsed. "fail" fails the job, "skip" drops it, and "keep" also
            stores it for `open_output(output, name="bad_records")`. By default, the setting `input.bad_records`.
        incremental: Read only the files that no earlier job has loaded into the Delta or Iceberg table being written.
        on_changed: With `incremental`, "fail" refuses changed input, "skip" ignores it, and "load" takes it as new.

    Raises:
        SpecError: An argument is invalid. The input itself is checked when the dataset runs.

    Examples:
        >>> _ = Path("poem.txt").write_text("to be\nor not\n")
        >>> jr.read_text("*.txt").collect()
        ['to be', 'or not']
    """
    format = Text(encoding=encoding, delimiter=delimiter)
    return _read("read_text", urls, format, on_error=on_error, incremental=incremental, on_changed=on_changed)


@public_call
def read_csv(
    urls: Urls,
    *,
    columns: Sequence[str] = (),
    delimiter: str = "",
    names: Sequence[str] = (),
    header: bool | None = None,
    skip_rows: int | None = None,
    types: "Mapping[str, str | pa.DataType] | None" = None,
    include_file_paths: str | None = None,
    infer_types: bool = True,
    null_values: Sequence[str] | Mapping[str, Sequence[str]] | None = None,
    date_format: str | Mapping[str, str] = "",
    decimal: str | Mapping[str, str] = "",
    quote: str = '"',
    escape: str = "",
    multiline: bool = False,
    ragged: Literal["fail", "fill"] = "fail",
    encoding: str = "",
    on_error: BadRecordPolicy | None = None,
    incremental: bool = False,
    on_changed: OnChanged = "fail",
) -> Dataset[Row]:
    r"""Return a dataset of the rows of CSV files, as dicts. The files may be compressed.

    Args:
        urls: A file, directory, glob or URL, or a list of them.
        columns: The columns to read. By default, all of them.
        delimiter: The character between fields. By default a comma, semicolon, tab or |, as each file shows.
        names: The column names, for files without a header.
        header: Whether the first row is a header. By default there is one, unless `names` is given.
        skip_rows: The number of lines before the header of each file. By default, those that are evidently a title.
        types: The types of some columns, also of `name=value` directories, as in {"zip": "string"}.
        include_file_paths: The name of an additional column with the path of each row's file.
        infer_types: Infer numbers, booleans, dates and times from a sample. If False, columns without `types` are text.
        null_values: The spellings of None besides an empty field. By default NA, N/A and NULL, in an inferred column
            that is not text. Like the next two options, it may be a dict by column, where "" stands for all others.
        date_format: How dates are written, in the codes of `strptime`, such as "%d/%m/%Y". A time may follow a date.
        decimal: "," reads 1.250,5 and "." reads 1,250.5. By default, both options are inferred if only one fits.
        quote: The quote character. "" disables quoting.
        escape: The character that escapes a quote, or itself, inside quotes. With `quote=""`, a backslash reads the
            text format of databases: \N is None, \n and \t are decoded, and an empty field is empty text.
        multiline: Read each file in one task. Needed if line breaks in fields are too rare for a sample to show, and
            for line breaks in quotes if the delimiter is a tab.
        ragged: "fill" sets missing trailing fields to None, and drops extra fields that are blank.
        encoding: The name of a codec. By default, the setting `input.encoding`, which is UTF-8.
        on_error: What happens to a record that cannot be parsed. "fail" fails the job, "skip" drops it, and "keep" also
            stores it for `open_output(output, name="bad_records")`. By default, the setting `input.bad_records`.
        incremental: Read only the files that no earlier job has loaded into the Delta or Iceberg table being written.
        on_changed: With `incremental`, "fail" refuses changed input, "skip" ignores it, and "load" takes it as new.
            "replace" replaces a file's rows in the table, and needs `include_file_paths`.

    Raises:
        SpecError: An argument is invalid. The input itself is checked when the dataset runs.

    Examples:
        >>> _ = Path("orders.csv").write_text("zip,cents\n10115,5\ntoo,many,fields\n")
        >>> jr.read_csv("orders.csv", types={"zip": "string"}, on_error="skip").collect()
        [{'zip': '10115', 'cents': 5}]
    """
    # With header=True, no title is skipped.
    header = True if skip_rows == 0 and header is None and not names else header
    # `Csv` cannot tell an empty list from its default.
    null_values = {OTHER_COLUMNS: ()} if null_values in ([], ()) else () if null_values is None else null_values
    format = Csv(
        columns=columns, delimiter=delimiter, names=names, header=header,
        skip_rows=0 if skip_rows is None else skip_rows, types=cast(dict[str, object], types or {}),
        infer_types=infer_types, null_values=null_values, date_format=date_format, decimal=decimal,
        quote=quote, escape=escape, multiline=multiline, ragged=ragged, encoding=encoding,
    )  # fmt: skip
    format = with_hints(format, path_column=include_file_paths)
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
    """Return a dataset of the values in JSON Lines files, or of the items in files that hold one JSON array.

    Args:
        urls: A file, directory, glob or URL, or a list of them.
        schema: The fields of the objects. A missing field is None. An extra field or a wrong type is a bad record.
        columns: The columns to read. By default, all of them.
        types: The types of some columns, also of `name=value` directories, as in {"zip": "string"}.
        include_file_paths: The name of an additional column with the path of each row's file.
        encoding: The name of a codec. By default, the setting `input.encoding`, which is UTF-8.
        on_error: What happens to a record that cannot be parsed. "fail" fails the job, "skip" drops it, and "keep" also
            stores it for `open_output(output, name="bad_records")`. By default, the setting `input.bad_records`.
        incremental: Read only the files that no earlier job has loaded into the Delta or Iceberg table being written.
        on_changed: With `incremental`, "fail" refuses changed input, "skip" ignores it, and "load" takes it as new.
            "replace" replaces a file's rows in the table, and needs `include_file_paths`.

    Raises:
        SpecError: An argument is invalid. The input itself is checked when the dataset runs.

    Examples:
        >>> _ = Path("events.jsonl").write_text('{"id": 1, "tags": ["a"]}')
        >>> jr.read_json("events.jsonl").collect()
        [{'id': 1, 'tags': ['a']}]
    """
    format = JsonLines(schema=schema, columns=columns, types=cast(dict[str, object], types or {}), encoding=encoding)
    format = with_hints(format, path_column=include_file_paths)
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
    """Return a dataset of the rows of Parquet files, as dicts.

    Args:
        urls: A file, directory, glob or URL, or a list of them.
        columns: The columns to read. By default, all of them.
        types: The types of some columns, also of `name=value` directories, as in {"zip": "string"}.
        include_file_paths: The name of an additional column with the path of each row's file.
        nanoseconds: "fail" refuses to pass nanoseconds to a function of rows, since Python's times cannot hold them.
            "drop" truncates them to microseconds.
        incremental: Read only the files that no earlier job has loaded into the Delta or Iceberg table being written.
        on_changed: With `incremental`, "fail" refuses changed input, "skip" ignores it, and "load" takes it as new.
            "replace" replaces a file's rows in the table, and needs `include_file_paths`.

    Raises:
        SpecError: An argument is invalid. The input itself is checked when the dataset runs.

    Examples:
        >>> result = jr.from_items([{"a": 1, "b": 2}]).write_parquet("rows")
        >>> jr.read_parquet("rows", columns=["b"]).collect()
        [{'b': 2}]
    """
    format = Parquet(
        columns=cast(tuple[str, ...], columns), nanoseconds=nanoseconds, types=cast(dict[str, object], types or {})
    )
    format = with_hints(format, path_column=include_file_paths)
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
    """Return a dataset of the rows of a Delta Lake table. It needs the extra `delta`.

    Args:
        url: The path or URL of the table.
        version: The version to read. By default, the latest one when the job is submitted.
        columns: The columns to read. By default, all of them.
        incremental: Read only the rows that no earlier job has loaded into the table being written.
        on_changed: With `incremental`, "fail" fails the job if rows were changed or deleted. "skip" ignores deletions
            that have added no data file.

    Raises:
        SpecError: An argument is invalid. The input itself is checked when the dataset runs.

    Examples:
        >>> result = jr.from_items([{"id": 1}]).write_delta("users")
        >>> jr.read_delta("users", version=0).collect()
        [{'id': 1}]
    """
    format = Delta(version=version, columns=cast(tuple[str, ...], columns))
    return _read("read_delta", url, format, incremental=incremental, on_changed=on_changed)


@public_call
def read_iceberg(
    table: str | PathLike[str],
    *,
    catalog: str | PathLike[str] | Mapping[str, str] | None = None,
    snapshot: int | None = None,
    columns: Sequence[str] = (),
    incremental: bool = False,
    on_changed: OnChanged = "fail",
) -> Dataset[Row]:
    """Return a dataset of the rows of an Iceberg table. It needs the extra `iceberg`.

    Args:
        table: An identifier such as "shop.sales", a metadata file, or a directory with `metadata/version-hint.text`.
        catalog: A catalog's name in pyiceberg's configuration, its URI or properties, or a local directory. By default,
            pyiceberg's default catalog, or else the directory "./warehouse".
        snapshot: The id of the snapshot to read. By default, the latest one when the job is submitted.
        columns: The columns to read. By default, all of them.
        incremental: Read only the rows that no earlier job has loaded into the table being written.
        on_changed: With `incremental`, "fail" fails the job if rows were changed or deleted. "skip" ignores deletions
            that have added no data file.

    Raises:
        SpecError: An argument is invalid. The input itself is checked when the dataset runs.

    Examples:
        >>> result = jr.from_items([{"id": 1}]).write_iceberg("shop.users", catalog="./lake")
        >>> jr.read_iceberg("shop.users", catalog="./lake").collect()
        [{'id': 1}]
    """
    format = Iceberg(catalog=catalog, snapshot=snapshot, columns=cast(tuple[str, ...], columns))
    return _read("read_iceberg", table, format, incremental=incremental, on_changed=on_changed)


@public_call
def read_database(
    url: str | Callable[[], object],
    table: str | None = None,
    *,
    query: str | None = None,
    partition_on: str | None = None,
    columns: Sequence[str] = (),
    schema: SchemaLike = None,
) -> Dataset[Row]:
    """Return a dataset of the rows of a table or query in a database.

    Args:
        url: "postgresql://USER@HOST/DATABASE" or "sqlite:///PATH", which need the database's extra. A password belongs
            in PGPASSWORD or ~/.pgpass. For any other database, a function that returns a DB-API or ADBC connection.
            The submitter and each task call it, and the next four arguments go into SQL as they are written.
        table: "NAME" or "SCHEMA.NAME", in its exact case.
        query: One SELECT statement, instead of `table`.
        partition_on: A column of numbers, dates or times. Each task then reads one range of its values, in its own
            transaction. By default, a single task reads all rows.
        columns: The columns to read. By default, all of them.
        schema: With a function, the types of all columns that are read. Without it, the dataset has a schema only
            if the driver returns Arrow.

    Raises:
        SpecError: An argument is invalid. The input itself is checked when the dataset runs.

    Examples:
        >>> result = jr.from_items([{"id": 1}]).write_database("sqlite:///shop.db", "users")
        >>> jr.read_database("sqlite:///shop.db", "users").collect()
        [{'id': 1}]
    """
    names = cast(tuple[str, ...], columns)
    refuse_sqlalchemy(url)
    if hasattr(url, "cursor") and not isinstance(url, type):
        raise SpecError("read_database() needs a function that connects, not a connection, which tasks cannot share")
    if callable(url):
        from jobrunner.connectors.database.driver import DriverQuery  # Lazy, because it imports pyarrow.

        source = DriverQuery(
            connect=url,
            table=table,
            query=query,
            partition_on=partition_on,
            columns=names,
            schema=declared_schema(schema),
        )
        return _read("read_database", table or "query", source)

    if schema is not None:
        raise SpecError("schema= needs a function that connects; with a URL, the database's own types apply")
    format = Database(url, table=table, query=query, partition_on=partition_on, columns=names)
    if not format.open_source().default_urls:
        raise SpecError("read_database() needs either table= or query=")
    return _read("read_database", format.open_source().default_urls, format)


@public_call
def read_files(urls: Urls, *, incremental: bool = False, on_changed: OnChanged = "fail") -> Dataset[File]:
    """Return a dataset with one `File` for each file. Its content is read only on request.

    Args:
        urls: A file, directory, glob or URL, or a list of them.
        incremental: Read only the files that no earlier job has loaded into the Delta or Iceberg table being written.
        on_changed: With `incremental`, "fail" refuses changed input, "skip" ignores it, and "load" takes it as new.

    Raises:
        SpecError: An argument is invalid. The input itself is checked when the dataset runs.

    Examples:
        >>> _ = Path("page.html").write_text("<p>Hello</p>")
        >>> jr.read_files("*.html").map(lambda file: file.read()).collect()
        [b'<p>Hello</p>']
    """
    return _read("read_files", urls, Files(), incremental=incremental, on_changed=on_changed)


@public_call
def from_items(items: Iterable[T], *, schema: SchemaLike = None) -> Dataset[T]:
    """Return a dataset of the `items`, which must be picklable. They are stored with the job when it is submitted.

    With a `schema`, the items must be rows. They are converted to its types now, and later steps receive dicts.

    Raises:
        SpecError: `items` is not a collection of records, or one does not fit the schema.

    Examples:
        >>> jr.from_items(range(3)).collect()
        [0, 1, 2]
    """
    if (declared := declared_schema(schema)) is not None:
        # A generator may yield one object again.
        rows = check_items(map(object_reuse.copy_if_mutable, items) if isinstance(items, Iterator) else items)
        try:
            table = pa.Table.from_batches([value_batches.batch_of_rows(rows, declared)])
        except arrow_types.ColumnTypeError as error:
            raise SpecError(f"from_items: {error}, in items[{error.row}]: {rows[error.row]!r:.300}") from None
        return new_dataset(ReadNode(call_site("from_items"), (), Input(ARROW_URL, ArrowData.read_from(table))))

    if isinstance(items, list):
        # The caller may refill the list before the job runs.
        items = items.copy()
    # Only here can all items tell whether a field is text. A task may get none but its NaNs.
    items = with_missing_text(check_items(items))
    return new_dataset(ReadNode(call_site("from_items"), (), Input.from_items(items)))


@public_call
def from_arrow(data: object) -> Dataset[Row]:
    """Return a dataset of the rows of a table in memory. They are read now, and stored with the job at its submission.

    Args:
        data: Anything with `__arrow_c_stream__`, such as a table of pyarrow, pandas, Polars or DuckDB. A pandas index
            is kept only if it has a name.

    Raises:
        SpecError: `data` cannot be converted to Arrow.

    Examples:
        >>> import pyarrow as pa
        >>> jr.from_arrow(pa.table({"n": [1, 2]})).collect()
        [{'n': 1}, {'n': 2}]
    """
    return new_dataset(ReadNode(call_site("from_arrow"), (), Input(ARROW_URL, ArrowData.read_from(data))))


def _read(
    method: str,
    urls: Urls,
    format: InputFormat,
    *,
    on_error: BadRecordPolicy | None = None,
    incremental: bool = False,
    on_changed: OnChanged = "fail",
) -> Dataset[Any]:
    parsed_urls = parse_urls("urls", urls)
    if not parsed_urls:
        raise SpecError(f"{method}() needs at least one file, glob, directory or URL")
    if isinstance(csv_source := format.open_source(), BuiltInCsvSource):
        format = csv_source.for_dataset()
    first_url = shown_url(parsed_urls[0])
    if len(first_url) > _SHOWN_URL_CHARS:
        first_url = f"...{first_url[-_SHOWN_URL_CHARS:]}"
    arguments = repr(first_url)
    if len(parsed_urls) > 1:
        arguments += ", ..."
    source = Input(parsed_urls, format, on_error=on_error, incremental=incremental, on_changed=on_changed)
    return new_dataset(ReadNode(call_site(method, arguments), (), source))
