"""The libraries that need special handling, with one entry each. Check these when one of them has a new release.

None is imported here. An entry's functions get only instances of the library's classes, or of their subclasses.
"""

import contextlib
import re
import sys
import typing
from collections.abc import Callable
from functools import lru_cache
from typing import Any

import msgspec

from jobrunner.data.columns.polars_constants import serialize_sorted
from jobrunner.data.columns.torch_tensors import tensor_reducers
from jobrunner.support.annotations import signature_of

type Reduced = tuple[Any, ...]  # The result of `__reduce__`.


def _nothing(value: Any) -> None:
    return None


class Library(msgspec.Struct, frozen=True):
    """What a library needs. Each function returns None for an object that needs nothing."""

    # The replacement for a pickle that fails, or that cannot be loaded.
    reduce: Callable[[Any], Reduced | None] = _nothing
    # What to hash instead of a pickle that differs for equal objects.
    hashed_parts: Callable[[Any], list[Any] | None] = _nothing
    # The same, only for comparing two runs. A worker's import may have built an equal definition from other globals.
    definition: Callable[[Any], list[Any] | None] = _nothing
    # A number that changes with the content of a database without a file.
    memory_writes: Callable[[Any], int | None] = _nothing

    fields_attribute: str = ""  # The attribute in which its decorator or metaclass lists the fields of a class.
    derived_attributes: str = ""  # A pattern for what it derives from those fields, with addresses that vary.
    # Loggers, progress bars and widgets lead to these modules, and from there to all variables of the notebook.
    kernel_modules: tuple[str, ...] = ()

    is_logging: bool = False  # The state of its loggers differs between processes, and affects no output.
    is_compiler: bool = False  # Its objects hold machine code, which depends on the calls that they have seen.
    loads_pickles: bool = False  # Its `load` may create any class of the job.
    has_tables: bool = False  # An SQL engine can read its objects by the names of their variables.


# --- pydantic --------------------------------------------------------------------------------------------------------


def _reduce_validated_call(value: Any) -> Reduced | None:
    """Pickle a `validate_call` wrapper as its constructor arguments. Its state has all globals of a module."""
    if type(value).__name__ == "ValidateCallWrapper" and hasattr(value, "config_wrapper"):
        return type(value), (value.function, value.config_wrapper.config_dict, value.validate_return, None)
    return None


def _pydantic_definition(value: Any) -> list[Any] | None:
    match type(value).__name__:
        # The other attributes of Decorator and TypeAdapter contain memory addresses.
        case "Decorator":
            return [value.func, value.info]
        case "TypeAdapter":
            return [value._type, value._config]
        case "ValidateCallWrapper" if hasattr(value, "function"):
            # It evaluates the annotations. The function may be a `partial`.
            hints = typing.get_type_hints(getattr(value.function, "func", value.function), include_extras=True)
            return [*pickled_parts(_reduce_validated_call(value) or value.__reduce_ex__(5)), hints]
    return None


def compiled_fields(cls: Any) -> list[object]:
    """Return what a metaclass, such as pydantic's, may have compiled into a class: its defaults and its options."""
    # A model that names a later class has only placeholders until its first use.
    if vars(cls).get("__pydantic_complete__") is False:
        cls.model_rebuild(raise_errors=False)
    defaults = [(parameter.name, parameter.default) for parameter in signature_of(cls).parameters.values()]
    return [*defaults, vars(cls).get("model_config")]


# --- compiled functions ----------------------------------------------------------------------------------------------


def _numba_definition(compiled: Any) -> list[Any] | None:
    """Return the Python function and the options of a compiled function."""
    if not hasattr(compiled, "_reduce_states"):
        return None

    # This is what Numba pickles, including a random id.
    state: dict[str, object] = compiled._reduce_states()
    state.pop("uuid", None)
    for name in state.keys() & {"sigs", "siglist", "typesigs"}:
        # Unless the signatures are declared, each call with new types adds one.
        state[name] = repr(state[name]) if state.get("frozen", True) else None

    # The pickles of Numba's types contain serial numbers.
    state["locals"] = repr(state.get("locals"))
    return [type(compiled), state]


def _reduce_native_function(value: Any) -> Reduced | None:
    """Refer by name to a function of nanobind, such as duckdb.connect, which cannot pickle itself."""
    if type(value).__name__ != "nb_func":
        return None
    module = sys.modules.get(value.__module__)
    name = value.__name__
    return (getattr, (module, name)) if getattr(module, name, None) is value else None


def _msgspec_factory(value: Any) -> list[Any] | None:
    # It cannot be pickled.
    return [value.factory] if type(value).__name__ == "Factory" else None


# --- arrays and expressions ------------------------------------------------------------------------------------------


def _polars_expression(value: Any) -> list[Any] | None:
    if isinstance(value, sys.modules["polars"].Expr):
        return [type(value), serialize_sorted(value)]
    return None


def _tensor(value: Any) -> list[Any] | None:
    reduce = tensor_reducers().get(type(value))
    return pickled_parts(reduce(value)) if reduce else None


def _arrow_array(value: Any) -> list[Any] | None:
    if not isinstance(value, sys.modules["pyarrow"].Array):
        return None
    constructor, arguments, *_ = value.__reduce_ex__(5)
    if constructor.__name__ != "_restore_array":
        return None
    return pickled_parts((constructor, _without_null_counts(arguments[0])))


def _without_null_counts(array: tuple[Any, ...] | None) -> tuple[object, ...] | None:
    """Return the pickled parts of an Arrow array without its null count, which is -1 until something has read it."""
    if array is None:
        return None
    data_type, length, _, offset, buffers, children, dictionary = array
    return (
        data_type,
        length,
        offset,
        buffers,
        list(map(_without_null_counts, children)),
        _without_null_counts(dictionary),
    )


# --- databases in memory ---------------------------------------------------------------------------------------------

_DUCKDB_TABLES = """
    SELECT format('"{}"."{}"."{}"', database_name, schema_name, replace(table_name, '"', '""'))
    FROM duckdb_tables() JOIN duckdb_databases() USING (database_name) WHERE path IS NULL
"""


def _duckdb_writes(value: Any) -> int | None:
    duckdb = sys.modules["_duckdb"]
    if isinstance(value, duckdb.DuckDBPyConnection):
        # A cursor leaves the connection's pending result alone. The connection may be closed.
        with contextlib.suppress(duckdb.Error), value.cursor() as cursor:
            tables = [name for (name,) in cursor.execute(_DUCKDB_TABLES).fetchall()]
            # DuckDB does not count its changes.
            digests = (
                cursor.execute(f"SELECT sum(hash(t)) FROM (SELECT row(*COLUMNS(*)) t FROM {name})").fetchone()
                for name in tables
            )
            return sum(1 + (digest or 0) for (digest,) in digests) % 2**63
    return None


def _sqlite_writes(value: Any) -> int | None:
    sqlite = sys.modules["sqlite3"]
    if isinstance(value, sqlite.Connection):
        # The connection may be closed, or belong to another thread.
        with contextlib.suppress(sqlite.Error):
            # Unlike the connection's own cursors, this one has no `row_factory`.
            cursor = sqlite.Cursor(value)
            (_, _, file), *_ = cursor.execute("PRAGMA database_list").fetchall()
            [(schema_changes,)] = cursor.execute("PRAGMA schema_version").fetchall()
            return 0 if file else int(value.total_changes + schema_changes)
    return None


# --- the entries -----------------------------------------------------------------------------------------------------

# By `library_name`. Stored fingerprints depend on the order of the entries that have a `fields_attribute`.
LIBRARIES = {
    "dataclasses": Library(fields_attribute="__dataclass_fields__"),
    "pydantic": Library(
        reduce=_reduce_validated_call,
        definition=_pydantic_definition,
        fields_attribute="__pydantic_fields__",
        derived_attributes=(
            r"__pydantic_(core_schema|validator|serializer|setattr_handlers|parent_namespace)__|__signature__"
        ),
    ),
    "attr": Library(fields_attribute="__attrs_attrs__"),
    "msgspec": Library(definition=_msgspec_factory),
    "numba": Library(definition=_numba_definition, is_compiler=True),
    "nanobind": Library(reduce=_reduce_native_function),
    "numpy": Library(has_tables=True),
    "pandas": Library(has_tables=True),
    "polars": Library(hashed_parts=_polars_expression, has_tables=True),
    "pyarrow": Library(hashed_parts=_arrow_array, has_tables=True),
    "torch": Library(hashed_parts=_tensor, loads_pickles=True),
    "duckdb": Library(memory_writes=_duckdb_writes, has_tables=True),
    "sqlite3": Library(memory_writes=_sqlite_writes),
    "pickle": Library(loads_pickles=True),
    "cloudpickle": Library(loads_pickles=True),
    "dill": Library(loads_pickles=True),
    "joblib": Library(loads_pickles=True),
    "loguru": Library(is_logging=True),
    "structlog": Library(is_logging=True),
    "ipykernel": Library(kernel_modules=("ipykernel.",)),
    "IPython": Library(kernel_modules=("IPython.terminal.",)),
    "marimo": Library(kernel_modules=("marimo._runtime.context.", "marimo._messaging.streams")),
}

_ORDINARY = Library()

FIELDS_ATTRIBUTES = tuple(library.fields_attribute for library in LIBRARIES.values() if library.fields_attribute)
KERNEL_MODULES = tuple(module for library in LIBRARIES.values() for module in library.kernel_modules)
DERIVED_ATTRIBUTES = re.compile("|".join(filter(None, (each.derived_attributes for each in LIBRARIES.values()))))


def library_name(module: str) -> str:
    """Return the top-level package of a module. A native part, such as `_csv`, belongs to its library."""
    return module.partition(".")[0].lstrip("_")


@lru_cache(maxsize=1024)
def library_named(module: str) -> Library:
    return LIBRARIES.get(library_name(module), _ORDINARY)


def library_of(cls: type) -> Library:
    """Return the entry for the library that defines a class, or else one of its bases."""
    for base in cls.__mro__:
        if (library := library_named(str(base.__module__))) is not _ORDINARY:
            return library
    return _ORDINARY


def pickled_parts(reduced: Reduced) -> list[Any]:
    """Return the five components that pickle would save for the result of `__reduce__`."""
    constructor, arguments, state, items, pairs = (*reduced, None, None, None)[:5]
    return [constructor, arguments, state, items and list(items), pairs and dict(pairs)]
