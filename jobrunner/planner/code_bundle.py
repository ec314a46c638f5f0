"""The code bundle: a job's functions, the sources of their modules and side files, as one blob.

The client makes the bundle. Only worker processes open it. For masters it is just bytes.
"""

import functools
import io
import weakref
import zlib
from collections import ChainMap
from collections.abc import Callable
from types import CodeType
from typing import Any

import cloudpickle
import msgspec

MAIN_ALIAS = "__jobrunner_main__"  # Workers import the submitter's script under this name.
_NO_FILE = "<dynamic-code>"  # cloudpickle writes this in place of a file name.


class StepCode(msgspec.Struct, frozen=True):
    """The functions of one step. A built-in reducer stands for itself."""

    map: Any
    reduce: Any = None
    combine: Any = None
    partition: Callable[..., int] | None = None
    maps: tuple[Any, ...] = ()  # One for each input, if inputs have different map functions. Then `map` is unused.

    def for_source(self, source: int) -> "StepCode":
        """Return the functions for splits of this input."""
        return msgspec.structs.replace(self, map=self.maps[source]) if self.maps else self


class ModuleSource(msgspec.Struct, frozen=True, array_like=True):
    """A module sent with the job. `file` is its path on the client, or "" for a package without `__init__.py`."""

    name: str
    file: str
    source: bytes = b""
    search: list[str] | None = None  # Directories with the modules of a package; None if this is no package.
    was_imported: bool = False  # By the submitter, whose values stand in for statements that fail on a worker.


class SideFile(msgspec.Struct, frozen=True, array_like=True):
    """A file that functions read. `name` is its path below their working directory. Archives are unpacked there."""

    name: str
    data: bytes
    archive: bool = False
    executable: bool = False


class Requirements(msgspec.Struct, frozen=True):
    """Python packages, as in pip's requirements.txt. `packages` are the files that the text names."""

    text: str
    packages: list[SideFile] = []


class Bundle(msgspec.Struct, frozen=True):
    """`python` is the version (major.minor) that pickled. `texts` has source lines of pickled functions, by file."""

    pickled: bytes
    sys_path: list[str]
    python: str
    modules: list[ModuleSource] = []
    texts: dict[str, str] = {}
    files: list[SideFile] = []
    requirements: Requirements | None = None
    installed: list[str] = []  # Top-level modules that functions import and that the worker must have.
    reuse_processes: bool = False

    def load(self) -> list[StepCode]:
        """Unpickle the steps. This runs the imports of user code, and raises what they raise.

        Before the call, `sys_path` must be in sys.path, and `modules` must be importable.
        """
        steps: list[StepCode] = cloudpickle.loads(self.pickled)
        return steps


def pickle_code(value: Any) -> bytes:
    """Pickle functions, or values that contain functions. Raises what pickling raises."""
    data = io.BytesIO()
    CodePickler(data).dump(value)
    return data.getvalue()


def pack_code(bundle: Bundle) -> bytes:
    return zlib.compress(msgspec.msgpack.encode(bundle), 1)


def open_code(data: bytes) -> Bundle:
    return msgspec.msgpack.decode(zlib.decompress(data), type=Bundle)


class CodePickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Also pickles cached properties and weak dictionaries, which cloudpickle refuses."""

    def __init__(self, file: io.BytesIO) -> None:
        self.dispatch_table = REDUCERS
        super().__init__(file)


def _reduce_code(code: CodeType) -> tuple[Callable[..., CodeType], tuple[Any, ...]]:
    """Keep the file name, so that tracebacks and pdb show source lines. cloudpickle drops it since 3.1.3."""
    make, arguments = cloudpickle.Pickler.dispatch_table[CodeType](code)
    return make, tuple(code.co_filename if argument == _NO_FILE else argument for argument in arguments)


CachedFunction: Any = type(functools.cache(len))


def reduce_cached(cached: Any) -> Any:
    """Pickle a function under functools.cache or lru_cache by value, with an empty cache."""
    state = {name: value for name, value in vars(cached).items() if name not in ("__wrapped__", "cache_parameters")}
    return _make_cached, (cached.__wrapped__, cached.cache_parameters()), state


def _make_cached(function: Callable[..., Any], parameters: dict[str, Any]) -> Any:
    return functools.lru_cache(**parameters)(function)


def _reduce_cached_property(cached: "functools.cached_property[Any]") -> Any:
    """Python 3.11 keeps a lock in the property, which cannot be pickled."""
    return _make_cached_property, (cached.func, cached.attrname)


def _make_cached_property(function: Callable[..., Any], name: str | None) -> "functools.cached_property[Any]":
    instance = functools.cached_property(function)
    if name is not None:
        instance.__set_name__(object, name)
    return instance


def _reduce_weak(weak: Any) -> Any:
    return type(weak), (dict(weak),)


REDUCERS: ChainMap[type, Callable[[Any], Any]] = ChainMap(
    {
        CodeType: _reduce_code,
        functools.cached_property: _reduce_cached_property,
        weakref.WeakKeyDictionary: _reduce_weak,  # functools.singledispatch uses one.
        weakref.WeakValueDictionary: _reduce_weak,
    },
    cloudpickle.Pickler.dispatch_table,
)
