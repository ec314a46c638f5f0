"""Helpers that keep jobrunner's internal details out of the signatures and the errors that users see."""

import functools
import inspect
import traceback
from collections.abc import Callable
from types import FrameType
from typing import ClassVar, Concatenate, Never, ParamSpec, TypeVar

from jobrunner.support.error_text import nearest
from jobrunner.support.errors import JobrunnerError, SpecError

Parameters = ParamSpec("Parameters")
Result = TypeVar("Result")
Class = TypeVar("Class", bound=type)

# Maps keyword arguments of pandas, Polars and Spark to their jobrunner equivalents.
_EQUIVALENT_KEYWORDS = {
    "ascending": "descending",
    "by": "key",
    "dtype": "types",
    "if_exists": "mode",
    "left_on": "on",
    "na_values": "null_values",
    "on_bad_lines": "on_error",
    "overwrite": "mode",
    "ray_address": "ray",
    "sep": "delimiter",
    "separator": "delimiter",
    "subset": "key",
    "suffixes": "suffix",
    "usecols": "columns",
}
_INTERNAL_PACKAGES = ("jobrunner", "contextlib", "functools", "concurrent", "asyncio", "threading")


class UnknownOption(TypeError):
    """A name that `**options` does not accept. The `args` are that name, the accepted names, and advice or ""."""


class NoPublicConstructor:
    """The base of public classes whose objects only jobrunner creates, with a `private_constructor`."""

    __slots__ = ()
    _created_by: ClassVar[str]  # The public call that returns such an object.

    def __init__(self, *arguments: Never, **keywords: Never) -> None:
        """Raise TypeError, naming the call that returns an object of this class."""
        raise TypeError(f"{type(self).__name__} has no public constructor; use {self._created_by}")


def private_constructor(
    cls: type[Result], initialize: Callable[Concatenate[Result, Parameters], None]
) -> Callable[Parameters, Result]:
    """Return a function that creates an object of `cls`, with a method that is written like `__init__`."""

    def create(*arguments: Parameters.args, **keywords: Parameters.kwargs) -> Result:
        instance = object.__new__(cls)
        initialize(instance, *arguments, **keywords)
        return instance

    return create


def public_call(function: Callable[Parameters, Result]) -> Callable[Parameters, Result]:
    """Shorten the tracebacks of a function's JobrunnerErrors, and suggest the right name for an unknown keyword."""

    @functools.wraps(function)
    def call(*arguments: Parameters.args, **keywords: Parameters.kwargs) -> Result:
        try:
            return function(*arguments, **keywords)
        except JobrunnerError as error:
            _hide_internals(error)
            raise
        except TypeError as error:
            signature = inspect.getfullargspec(inspect.unwrap(function))
            valid = [name for name in (*signature.args, *signature.kwonlyargs) if name != "self"]
            unknown = [name for name in keywords if name not in valid]

            if isinstance(error, UnknownOption):
                name, options, advice = error.args
                valid += options
            elif unknown and signature.varkw is None:
                name = unknown[0]
                advice = ""
            elif signature.varkw and not signature.varargs and len(arguments) > len(signature.args):
                raise TypeError(f"{function.__name__}() takes its {signature.varkw} as keywords: name=...") from None
            else:
                raise

            if _EQUIVALENT_KEYWORDS.get(name) in valid:
                advice = f"; use {_EQUIVALENT_KEYWORDS[name]}="
            raise TypeError(f"{function.__name__}: unknown option {name!r}{advice or nearest(name, valid)}") from None

    return call


def public_methods(cls: Class) -> Class:
    """Apply `public_call` to all public methods of a class."""
    for name, member in list(vars(cls).items()):
        if inspect.isfunction(member) and not name.startswith("_"):
            setattr(cls, name, public_call(member))
    return cls


def adopt_user_frames(error: JobrunnerError, cause: BaseException) -> None:
    """If `cause` has passed through user code, chain it to `error`, and end the traceback of `error` in that code.

    A post-mortem debugger starts in the last frame of a traceback.
    """
    entry = cause.__traceback__
    while entry is not None and _is_internal_frame(entry.tb_frame):
        entry = entry.tb_next

    if entry is not None:
        error.__cause__ = cause.with_traceback(entry)
        error.__traceback__ = entry


def _hide_internals(error: JobrunnerError) -> None:
    """Remove internal traceback frames and redundant causes. A traceback that includes user code is kept whole."""
    if isinstance(error, SpecError) and type(error).__module__.startswith("jobrunner."):
        # Its subclasses are not public.
        error.__class__ = SpecError
    if _is_internal(error):
        error.__traceback__ = None
    cause = error.__cause__
    while isinstance(cause, JobrunnerError) and _is_internal(cause) and cause.message in error.message:
        cause = cause.__cause__
        error.__cause__ = cause


def _is_internal(error: BaseException) -> bool:
    return all(_is_internal_frame(frame) for frame, _ in traceback.walk_tb(error.__traceback__))


def _is_internal_frame(frame: FrameType) -> bool:
    module = str(frame.f_globals.get("__name__"))
    return module.partition(".")[0] in _INTERNAL_PACKAGES
