"""The code bundle: a single blob with a job's functions, module sources and side files.

The client builds the bundle and only worker processes open it. It is opaque to the masters.
"""

import ast
import functools
import io
import itertools
import pickle
import traceback
import weakref
import zlib
from annotationlib import Format, ForwardRef
from collections import ChainMap
from collections.abc import Callable
from types import CodeType, FunctionType
from typing import TYPE_CHECKING, Any, TypeVar

import cloudpickle
import msgspec

import jobrunner
from jobrunner.data.storage.blobs import read_stored
from jobrunner.engine.program.sources import ModuleSource
from jobrunner.support.annotations import annotations_of
from jobrunner.support.errors import NonRetryableError
from jobrunner.support.format_versions import other_release

if TYPE_CHECKING:
    from jobrunner.engine.graph.stages import StageFunctions


# cloudpickle writes this in place of a file name.
_NO_FILE = "<dynamic-code>"

_FUNCTION_ATTRIBUTES = (
    "__name__",
    "__qualname__",
    "__module__",
    "__doc__",
    "__defaults__",
    "__kwdefaults__",
    "__dict__",
)


class JobFunctions(msgspec.Struct, frozen=True):
    """The part of a stage graph that is pickled for the workers. The plan has the rest."""

    stages: "dict[str, StageFunctions]"  # By stage name.
    formats: dict[int | str, Any] = {}  # Custom formats, by source index or output name.


class SideFile(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A file shipped with the job. `name` is relative to the working directory, where archives are extracted."""

    name: str
    data: bytes
    archive: bool = False
    executable: bool = False
    is_stored: bool = False  # `data` only refers to the content. See `storage.blobs.read_stored`.


class Requirements(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A job's Python dependencies, as the text of a file that uv can install from.

    `packages` holds the local files, such as wheels, that the text refers to.
    """

    text: str
    packages: list[SideFile] = []
    file_name: str = "requirements.txt"


class PackageFiles(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The content of a job's local packages. All paths, including the names of `files`, are the submitter's."""

    roots: dict[str, str]  # Maps each package's path, with and without symlinks resolved, to its real path.
    importable: dict[str, str]  # The directory that contains each top-level package.
    files: list[SideFile]
    modified_ns: dict[str, int]
    left_out: list[str]  # The paths that do not ship.
    metadata: dict[str, str]  # The text of each METADATA file, by the name of its `.dist-info` directory.
    # Like `roots`, for the directories of modules outside packages that have side files beside them.
    directories: dict[str, str] = {}
    side_files: dict[str, str] = {}  # The names of those files, by path.


class Bundle(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A job's code. `python` is the submitter's major.minor version; `texts` holds function source lines by file."""

    pickled: bytes
    sys_path: list[str]
    python: str
    modules: list[ModuleSource] = []
    texts: dict[str, str] = {}
    files: list[SideFile] = []
    requirements: Requirements | None = None
    installed: list[str] = []  # Imported top-level modules that must be installed on the worker.
    reuse_processes: bool = False  # A process may run several tasks even if the functions keep state.
    packages: PackageFiles | None = None
    versions: dict[str, str] = {}  # The versions of the distributions that the job imports but does not pin.
    check_versions: bool = True
    release: str = "0.1.0"  # The submitter's version of jobrunner. That release did not record it.
    program: bytes = b"-c"  # The submitter's `sys.argv[0]`.
    reads_arguments: bool = False  # The functions read the rest of it.

    def load(self) -> JobFunctions:
        """Unpickle the functions. This imports user code and propagates any exception from it.

        The pickle names our own classes, and is never migrated. If another release's pickle does not fit them, this
        raises NonRetryableError.

        The caller must first add `sys_path` to sys.path and make `modules` importable.
        """
        try:
            functions: JobFunctions = pickle.loads(self.pickled)
        except (ImportError, AttributeError, TypeError, msgspec.ValidationError) as error:
            if self.release == jobrunner.__version__ or self._is_raised_by_job(error):
                raise
            raise NonRetryableError(
                f"this job was submitted with jobrunner {self.release}, and a worker of release "
                f"{jobrunner.__version__} cannot load it; submit it again with {jobrunner.__version__}"
            ) from None
        return functions

    def _is_raised_by_job(self, error: Exception) -> bool:
        """Return whether an error comes from the top level of one of the job's modules."""
        job_modules = {module.name for module in self.modules}
        frames = traceback.walk_tb(error.__traceback__)
        return any(frame.f_globals.get("__name__") in job_modules for frame, _ in frames)


class StoredPickle(msgspec.Struct, frozen=True):
    """An object that unpickles as the content of a compressed pickle in a large blob."""

    reference: bytes

    def __reduce__(self) -> tuple[Callable[[bytes], object], tuple[bytes]]:
        return _load_stored, (self.reference,)


def _load_stored(reference: bytes) -> object:
    return pickle.loads(zlib.decompress(b"".join(read_stored(reference))))


def pickle_code(value: Any) -> bytes:
    """Pickle functions, or values that contain functions. Pickling errors propagate."""
    data = io.BytesIO()
    CodePickler(data).dump(value)
    return data.getvalue()


def pack_code(bundle: Bundle) -> bytes:
    return zlib.compress(msgspec.msgpack.encode(bundle), 1)


def open_code(data: bytes) -> Bundle:
    """Decode a bundle. Raises NonRetryableError if it has a format of another release."""
    try:
        return msgspec.msgpack.decode(zlib.decompress(data), type=Bundle)
    except msgspec.ValidationError as error:
        raise NonRetryableError(other_release("the job's code", error).message) from None


class CodePickler(cloudpickle.Pickler):  # type: ignore[misc]
    """A pickler that also supports cached properties and weak dictionaries, which cloudpickle rejects."""

    def __init__(self, file: io.BytesIO) -> None:
        self.dispatch_table = REDUCERS
        super().__init__(file)

    def _dynamic_function_reduce(self, function: FunctionType) -> object:
        """Pickle a copy with evaluated annotations, because cloudpickle fails if they use an undefined name."""
        copy = FunctionType(function.__code__, function.__globals__, closure=function.__closure__)
        for name, value in function_attributes(function).items():
            setattr(copy, name, value)
        return super()._dynamic_function_reduce(copy)


def function_attributes(function: FunctionType) -> dict[str, object]:
    """Return the state of a function, apart from its code, globals and closure."""
    attributes = {name: getattr(function, name) for name in _FUNCTION_ATTRIBUTES}
    return attributes | {"__annotations__": annotations_of(function)}


def _reduce_code(code: CodeType) -> tuple[Callable[..., CodeType], tuple[Any, ...]]:
    """Preserve the file name, so that tracebacks and pdb show source lines. cloudpickle drops it as of 3.1.3."""
    constructor, arguments = cloudpickle.Pickler.dispatch_table[CodeType](code)
    return constructor, tuple(code.co_filename if argument == _NO_FILE else argument for argument in arguments)


CachedFunction: Any = type(functools.cache(len))


def reduce_cached(cached: Any) -> Any:
    """Pickle a functools.cache or lru_cache wrapper by value, with an empty cache."""
    state = {name: value for name, value in vars(cached).items() if name not in ("__wrapped__", "cache_parameters")}
    return _make_cached, (cached.__wrapped__, cached.cache_parameters()), state


def _make_cached(function: Callable[..., Any], parameters: dict[str, Any]) -> Any:
    return functools.lru_cache(**parameters)(function)


def _reduce_cached_property(cached: "functools.cached_property[Any]") -> Any:
    """Pickle a cached property as its function and name. Stored jobs and fingerprints have this form."""
    return _make_cached_property, (cached.func, cached.attrname)


def _make_cached_property(function: Callable[..., Any], name: str | None) -> "functools.cached_property[Any]":
    instance = functools.cached_property(function)
    if name is not None:
        instance.__set_name__(object, name)
    return instance


def _reduce_type_variable(variable: TypeVar) -> Any:
    reduce = cloudpickle.Pickler.dispatch_table[TypeVar]
    try:
        return reduce(variable)
    except NameError:
        # In `def f[T: Sequence]`, the bound may exist only under TYPE_CHECKING.
        return reduce(_without_bound(variable))


# The cache keeps all uses of a variable identical.
@functools.lru_cache(maxsize=1024)
def _without_bound(variable: TypeVar) -> object:
    return type(variable)(variable.__name__)


def _reduce_weak_dict(dictionary: Any) -> Any:
    return type(dictionary), (dict(dictionary),)


def _reduce_count(counter: "itertools.count[Any]") -> Any:
    """Pickle a counter of ints or floats, which Python does not. Only its repr shows the next value and the step."""
    arguments = repr(counter).removeprefix("count(").removesuffix(")")
    try:
        return itertools.count, ast.literal_eval(f"({arguments},)")
    except ValueError, SyntaxError:
        raise TypeError(f"cannot pickle itertools.{counter!r}") from None


def _reduce_forward_reference(reference: ForwardRef) -> tuple[Callable[[str], ForwardRef], tuple[str]]:
    """Pickle only the text of an annotation. Its state includes the namespaces of its class and module."""
    constructor = functools.partial(ForwardRef, module=reference.__forward_module__)
    return constructor, (reference.evaluate(format=Format.STRING),)


REDUCERS: ChainMap[type, Callable[[Any], Any]] = ChainMap(
    {
        CodeType: _reduce_code,
        ForwardRef: _reduce_forward_reference,
        TypeVar: _reduce_type_variable,
        functools.cached_property: _reduce_cached_property,
        itertools.count: _reduce_count,
        weakref.WeakKeyDictionary: _reduce_weak_dict,  # functools.singledispatch uses one.
        weakref.WeakValueDictionary: _reduce_weak_dict,
    },
    cloudpickle.Pickler.dispatch_table,
)
