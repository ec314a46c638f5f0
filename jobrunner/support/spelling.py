"""Formatting of option names in messages: as keyword arguments in Python, and as flags on the command line."""

import shlex
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar

_flags: ContextVar[Mapping[str, str]] = ContextVar("flags")


@contextmanager
def spelled_as_flags(flags: Mapping[str, str]) -> Iterator[None]:
    """Make `option` return flags within the block. `flags` maps keywords to the running command's flags."""
    token = _flags.set(flags)
    try:
        yield
    finally:
        _flags.reset(token)


def is_in_command() -> bool:
    """Return whether the caller is one of our commands, rather than a program of the user's."""
    return _flags.get(None) is not None


def option(keyword: str, value: object = None) -> str:
    """Return an option as the caller would write it, such as `mode="overwrite"` or `--mode overwrite`.

    Without a value, the result is `mode=` or `--mode`. Masters and workers do not know their caller, so their messages
    give both spellings instead.
    """
    flag = _flags.get({}).get(keyword)
    if flag is not None:
        if value is None or value is True:
            return flag
        return f"{flag} {shlex.quote(str(value))}"
    if value is None:
        return f"{keyword}="
    if isinstance(value, str):
        return f'{keyword}="{value}"'
    return f"{keyword}={value!r}"


def output_format_option(keyword: str, value: str) -> str:
    """Like `option`, for an option of the output format, which has no flag of its own."""
    if _flags.get({}):
        return f"--output-format NAME:{keyword}={value}"
    return option(keyword, value)
