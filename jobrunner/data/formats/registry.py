"""Formats by name, and their descriptions in plans and manifests.

    kind of format   name                 how workers get it          how `open_output` gets it
    built-in         in BUILT_IN          by name and options         by name and options
    installed        entry point name     pickled in the code bundle  by name and options
    any other        none                 pickled in the code bundle  from its `format` argument

A format's module is imported only when the format is used. That is how the runner reaches the connectors.
"""

import importlib
import pickle
import re
import sys
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Literal, get_args, get_origin

import msgspec

from jobrunner.data.formats.inputs import FileInputFormat, FormatWrapper, InputFormat, overrides
from jobrunner.data.formats.lazy_imports import row_values
from jobrunner.data.formats.options import check_choice
from jobrunner.data.formats.outputs import BadOutput, OutputFormat, part_sink
from jobrunner.data.formats.schemas import serialize_schema
from jobrunner.data.storage.partition_columns import check_partition_names
from jobrunner.data.storage.urls import shown_url
from jobrunner.support.annotations import signature_of
from jobrunner.support.errors import SpecError
from jobrunner.support.extras import Extra, NeedsExtra
from jobrunner.support.spec.plan_values import FormatEntry, OutputPlan

if TYPE_CHECKING:
    from importlib.metadata import EntryPoint


# Plans and manifests store these names. Each class is a frozen msgspec.Struct whose fields are its options.
BUILT_IN = {
    "text": "jobrunner.data.formats.textual.text:Text",
    "csv": "jobrunner.data.formats.textual.csv:Csv",
    "jsonl": "jobrunner.data.formats.textual.jsonl:JsonLines",
    "parquet": "jobrunner.data.formats.tabular.parquet:Parquet",
    "arrow": "jobrunner.data.formats.tabular.arrow_ipc:Arrow",
    "avro": "jobrunner.connectors.avro.format:Avro",
    "orc": "jobrunner.connectors.orc.format:Orc",
    "warc": "jobrunner.connectors.warc.format:Warc",
    "lines": "jobrunner.data.formats.textual.text:Lines",
    "hadoop": "jobrunner.data.formats.textual.text:HadoopText",
    "records": "jobrunner.data.formats.binary.fixed_length:FixedLength",
    "sequence": "jobrunner.connectors.sequence_file:SequenceFile",
    "files": "jobrunner.data.formats.binary.whole_files:Files",
    "delta": "jobrunner.connectors.delta.format:Delta",
    "iceberg": "jobrunner.connectors.iceberg.format:Iceberg",
    "database": "jobrunner.connectors.database.format:Database",
}
# In a plan, these classes replace the user's output format. Their field `target` describes the table.
_TABLE_OUTPUTS = {
    "table": "jobrunner.lakehouse.format.output:LakehouseOutput",
    "database": "jobrunner.connectors.database.output:DatabaseOutput",
}
TABLES = ("delta", "iceberg")
CATALOG_TABLE = "iceberg"  # The format of a table that is given only by its identifier.
ENTRY_POINT_GROUP = "jobrunner.formats"
ROW_FORMATS = 'output_format="parquet", "csv", "jsonl", "arrow" or "avro"'

_NAMES_BY_CLASS_PATH = {path: name for name, path in (*BUILT_IN.items(), *_TABLE_OUTPUTS.items())}

# Prefix of a class name that is recorded for display only, and is never imported.
_CLASS_PREFIX = "class:"

_EXTENSION = re.compile(r"(\.[A-Za-z0-9]{1,16}){0,3}")


def input_format(value: object) -> InputFormat:
    """Resolve a name or format object to an input format. Raises SpecError."""
    format: InputFormat = resolve_format("input_format", value, InputFormat)
    if not isinstance(format, FileInputFormat):
        if type(format).open_source is InputFormat.open_source:
            _require_overrides("input_format", format, InputFormat, "splits", "read_split")
    elif not isinstance(format, FormatWrapper):
        _require_overrides("input_format", format, FileInputFormat, "read")
        if overrides(format, "open_source"):
            name = type(format).__name__
            raise SpecError(f"input_format: {name} reads files, so it cannot have its own source; subclass InputFormat")
    return format


def output_format(value: object) -> OutputFormat:
    """Resolve a name or format object to an output format. Raises SpecError."""
    format: OutputFormat = resolve_format("output_format", value, OutputFormat)
    if not part_sink(format).writes_rows():
        _require_overrides("output_format", format, OutputFormat, "open")
    check_partition_names(format.partitioning())
    extension = getattr(format, "extension", None)
    if not isinstance(extension, str) or not _EXTENSION.fullmatch(extension):
        name = type(format).__name__
        raise SpecError(f"the extension of {name} must be letters and digits such as '.avro', not {extension!r}")
    format.check_output_options()
    return format


def required_extra(format: InputFormat | OutputFormat) -> Extra | None:
    opened = format.open_sink() if isinstance(format, OutputFormat) else format.open_source()
    return opened.required_extra if isinstance(opened, NeedsExtra) else None


def require_extras(formats: Iterable[InputFormat | OutputFormat], *, where: str = "") -> None:
    """Raise SpecError if a format needs a pip extra that is missing. `where` is, for example, "on this worker"."""
    for format in formats:
        if extra := required_extra(format):
            name = format.open_sink().name if isinstance(format, OutputFormat) else type(format).__name__
            extra.require(f"the format {name}", where=where)


def row_output(plan: OutputPlan) -> OutputPlan:
    """Return the plan with which an output's rows are written. Raises BadOutput if its format writes only pairs."""
    if part_sink(plan.format).writes_rows():
        return plan

    # An output that is only printed can fall back to JSON Lines.
    if not plan.is_printed:
        raise BadOutput(
            f"got rows, but the output format {type(plan.format).__name__} writes only (key, value) pairs: "
            f"use {ROW_FORMATS}, or yield pairs"
        )
    format = output_format("jsonl")
    extension = format.extension + plan.extension.removeprefix(plan.format.extension)
    return msgspec.structs.replace(plan, format=format, extension=extension)


def with_schema(plan: OutputPlan, encoded_schema: str) -> OutputPlan:
    """Return the plan of an output that receives batches of a serialized schema. Raises SpecError."""
    from jobrunner.data.formats.values.row_buffer import written_schema  # Lazy: it imports pyarrow.

    if not (part_sink(plan.format).writes_rows() or plan.is_printed):
        name = type(plan.format).__name__
        raise SpecError(f"the output format {name} writes only (key, value) pairs; for rows, use {ROW_FORMATS}")
    try:
        schema = written_schema(row_output(plan).format, row_values.decode_arrow_schema(encoded_schema))
    except BadOutput as error:
        raise SpecError(f"output: {error.message}") from None
    return msgspec.structs.replace(plan, schema=row_values.encode_arrow_schema(schema))


def resolve_format(key: str, value: object, base: type) -> Any:
    """Resolve a name or format object to an instance of `base`, without checking its options. Raises SpecError."""
    if isinstance(value, base):
        return value

    name = options = ""
    if isinstance(value, str):
        name, _, options = value.partition(":")
    format_class = None
    if name in BUILT_IN or (name and not options):
        format_class = class_named(name)

    if format_class is not None and issubclass(format_class, base):
        try:
            if options:
                return _with_options(key, format_class, options)
            return format_class()
        except TypeError as error:
            raise SpecError(f"{key}: {value!r} needs options, as in {format_class.__name__}(...): {error}") from None

    if isinstance(value, type) and issubclass(value, base):
        raise SpecError(f"{key} must be an instance, as in {value.__name__}(), not the class {value.__name__}")

    names = _built_in_choices(base)
    installed = {point.name for point in _entry_points()} - set(BUILT_IN)
    if format_class:
        # The user named an input format for output, or vice versa.
        installed.discard(str(value))
    names += sorted(installed)
    expected = f"{', '.join(names)}, or an instance of {base.__name__}"
    raise SpecError(f"{key} must be {expected}, not {shown_url(repr(value))}")


def _built_in_choices(base: type) -> list[str]:
    """List the built-in input or output formats for an error message: by name, or by class if they need options."""
    choices = []
    for name in BUILT_IN:
        format = _load_class(BUILT_IN[name])
        if not issubclass(format, base):
            continue
        if any(field.required for field in msgspec.structs.fields(format)):
            choices.append(f"{format.__name__}(...)")
        else:
            choices.append(name)
    return choices


def _with_options(key: str, format: Any, text: str) -> Any:
    """Construct a built-in format from options such as "mode=append,partition_by=day,shop"."""
    types = {field.name: field.type for field in msgspec.structs.fields(format) if not field.name.startswith("_")}
    options: dict[str, Any] = {}
    for item in re.split(r",(?=\w+=)", text):
        name, equals, value = item.partition("=")
        alternatives = (types.get(name), *get_args(types.get(name)))
        is_list = any(get_origin(each) in (tuple, Sequence) for each in alternatives)
        is_repeated = name in options and not is_list
        if not equals or name not in types or is_repeated:
            fix = f"write NAME=VALUE once for any of {', '.join(types)}" if types else "this format has no options"
            raise SpecError(f"{key}: the option {shown_url(item)!r} is invalid; {fix}")
        if choices := _literal_choices(types[name]):
            check_choice(name, value, choices)

        if is_list:
            # A comma in parentheses does not separate items.
            items = re.split(r",(?![^(]*\))", value)
            options.setdefault(name, []).extend(items)
        else:
            options[name] = value

    try:
        return msgspec.convert(options, format, strict=False)
    except msgspec.ValidationError as error:
        raise SpecError(f"{key}: the options {shown_url(text)!r} are invalid: {error}") from None


def _literal_choices(annotation: object) -> list[str]:
    """Return the values of a Literal or optional Literal type, or an empty list for any other type."""
    alternatives = get_args(annotation)
    if alternatives[1:] == (type(None),):
        annotation = alternatives[0]
    if get_origin(annotation) is not Literal:
        return []
    return list(map(str, get_args(annotation)))


def is_planned_table(format: object) -> bool:
    """Return True for a format, or its description, that a committer has derived from the user's."""
    return "target" in describe_format(format)


def _require_overrides(key: str, format: object, base: type, *methods: str) -> None:
    for method in methods:
        if getattr(type(format), method) is getattr(base, method):
            raise SpecError(f"{key}: {type(format).__name__} does not implement {method}()")


def _load_class(path: str) -> Any:
    module, _, attribute = path.partition(":")
    return getattr(importlib.import_module(module), attribute)


def _entry_points() -> "list[EntryPoint]":
    from importlib.metadata import entry_points  # Slow, and not needed for built-in formats.

    return list(entry_points(group=ENTRY_POINT_GROUP))


def class_named(name: str) -> type | None:
    """Return the built-in or installed format of this name, or None. Raises SpecError."""
    if name in BUILT_IN:
        built_in: type = _load_class(BUILT_IN[name])
        return built_in
    entry_points = {point.value: point for point in _entry_points() if point.name == name}
    if len(entry_points) > 1:
        raise SpecError(f"format {name!r} is registered by several packages ({', '.join(sorted(entry_points))})")
    for value, point in entry_points.items():
        try:
            loaded = point.load()
        except Exception as error:
            # Importing runs third-party code.
            raise SpecError(f"format {name!r}: cannot load {value}: {type(error).__name__}: {error}") from error
        if not (isinstance(loaded, type) and issubclass(loaded, InputFormat | OutputFormat)):
            raise SpecError(f"format {name!r}: {value} is not a subclass of InputFormat or OutputFormat")
        return loaded
    return None


def _class_path(format: object) -> str:
    return f"{type(format).__module__}:{type(format).__qualname__}"


def is_built_in(format: object) -> bool:
    """Return True if workers can rebuild a format from its description. A user's subclass is not built in."""
    return _class_path(format) in _NAMES_BY_CLASS_PATH


def describe_format(format: Any) -> dict[str, Any]:
    """Return the form in which a plan stores a format: {"type": name, **options}. A description is returned as is."""
    if type(format) is dict:
        return format
    if is_built_in(format):
        options = msgspec.structs.asdict(format)
        options["schema"] = serialize_schema(options.get("schema"))
        options["_hints"] = msgspec.to_builtins(options.get("_hints"))
        # Omit these if empty, also because release 0.1.0 refuses an option that it does not know.
        for name in ("schema", "partition_by", "max_file_bytes", "types", "date_format", "decimal", "_hints"):
            if not options.get(name):
                options.pop(name, None)
        if _NAMES_BY_CLASS_PATH[_class_path(format)] == "text" and not format.delimiter:
            del options["delimiter"]
        if format.__struct_config__.omit_defaults:
            defaults = msgspec.structs.asdict(type(format)())
            options = {name: value for name, value in options.items() if value != defaults[name]}
        return {"type": _NAMES_BY_CLASS_PATH[_class_path(format)], **options}
    return {"type": _CLASS_PREFIX + _class_path(format)}


def load_format(format: Any) -> Any:
    """Rebuild a built-in format from its description. A format object is returned as is. Raises SpecError."""
    if type(format) is not dict:
        return format
    options = dict(format)
    name = options.pop("type")
    path = (_TABLE_OUTPUTS if "target" in options else BUILT_IN).get(name)
    if path is None or not options.keys() <= set(_load_class(path).__struct_fields__):
        raise SpecError(f"format {format!r:.200} needs a newer version of jobrunner")
    return msgspec.convert(options, _load_class(path))


def manifest_entry(output: str, format: OutputFormat) -> FormatEntry:
    """Describe an output's format. It is recorded by name only if its name and options reproduce it."""
    if is_built_in(format):
        options = describe_format(format)
        name = options.pop("type")
        return FormatEntry(output, name, msgspec.json.encode(options, order="sorted").decode())
    for point in _entry_points():
        if point.name in BUILT_IN or point.module not in sys.modules:
            continue
        registered = getattr(sys.modules[point.module], point.attr, None)
        if registered is type(format) and (text := _encode_options(format)):
            return FormatEntry(output, point.name, text)
    return FormatEntry(output, _CLASS_PREFIX + _class_path(format))


def _encode_options(format: object) -> str:
    """Return the attributes named after the constructor's parameters as JSON, or "" if they do not round-trip."""
    try:
        names = signature_of(type(format)).parameters
        options = {name: getattr(format, name) for name in names}
        data = msgspec.json.encode(options)
        decoded = msgspec.json.decode(data)
        rebuilt = type(format)(**decoded)
        is_same = options == decoded == {name: getattr(rebuilt, name) for name in names}
        if is_same and _has_same_attributes(format, rebuilt):
            return data.decode()
        return ""
    except Exception:
        # The constructor and the comparisons are third-party code.
        return ""


def _has_same_attributes(format: object, other: object) -> bool:
    """Compare the attributes of two objects. Those that do not define equality are compared by their pickles."""
    first = getattr(format, "__dict__", {})
    second = getattr(other, "__dict__", {})
    return first.keys() == second.keys() and all(
        value == second[name] or pickle.dumps(value) == pickle.dumps(second[name]) for name, value in first.items()
    )


def stored_format(entry: FormatEntry, part_name: str) -> OutputFormat:
    """Return the format of a part from its manifest entry. Raises SpecError."""
    options = msgspec.json.decode(entry.options)
    # A manifest must not direct its reader to a catalog or a server.
    if entry.type in (*TABLES, *_TABLE_OUTPUTS):
        raise SpecError(f"{part_name} claims the format {entry.type}, which only a table can have")
    if entry.type in BUILT_IN:
        return output_format(load_format({**options, "type": entry.type}))
    if entry.type.startswith(_CLASS_PREFIX):
        format_class = None
        fix = "pass it"
    else:
        format_class = class_named(entry.type)
        fix = "install its package, or pass it"
    if format_class is None:
        name = entry.type.removeprefix(_CLASS_PREFIX)
        raise SpecError(f"{part_name} has the custom format {name}: {fix} as open_output(url, format=...)")
    return output_format(format_class(**options))
