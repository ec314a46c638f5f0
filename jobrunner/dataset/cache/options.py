"""The options of a function with `cache=`."""

import os

import msgspec

from jobrunner.data.storage.urls import canonical_url, refuse_password, refuse_ray_working_directory
from jobrunner.dataset.expressions.arguments import BatchFormat
from jobrunner.engine.functions.user_function import short_name
from jobrunner.support.errors import SpecError


class CoveredFiles(msgspec.Struct, frozen=True):
    """The files whose changes the guard would notice, and which a call may therefore read."""

    digests: dict[str, list[str]]  # Of the files that the code names, by base name. A worker may have other paths.
    patterns: tuple[str, ...]  # The files, directories and globs of `depends_on`.


class CacheOptions(msgspec.Struct, frozen=True):
    url: str
    keep_answers: str | bool = False
    is_typed: bool = False  # The answers are converted to a declared type or schema.
    batch_format: BatchFormat | None = None  # If set, the function takes and returns columns.
    batch_size: int = 1

    # The guard sets these for each run.
    directory: str = ""  # The URL of this code's answers.
    covered: CoveredFiles | None = None  # None if a call may read any file.
    variables: tuple[str, ...] | None = None  # The environment variables that a call may look up. None means all.


def read_cache_options(cache: object, keep_answers: object, function: object, *, is_typed: bool) -> CacheOptions | None:
    """Validate the user's arguments. Return None without a cache. Raises SpecError."""
    if cache is None and keep_answers is not False:
        raise SpecError("keep_answers= has no effect without cache=")
    if cache is None:
        return None

    if not isinstance(cache, str | os.PathLike) or not os.fspath(cache):
        raise SpecError(f'cache= takes a directory or a URL, as in cache="answers/v1", not {cache!r:.200}')
    if not isinstance(keep_answers, str | bool):
        raise SpecError(f"keep_answers= takes the fingerprint that an error has named, not {keep_answers!r:.200}")
    if hasattr(function, "setup") or hasattr(function, "close"):
        problem = f"{short_name(function)} has setup() or close(), which would see only the rows without an answer"
        raise SpecError(f"cache: {problem}; use setup_slot() and close_slot()")

    refuse_password(os.fspath(cache), "cache")
    url = canonical_url(os.fspath(cache))
    refuse_ray_working_directory("cache", url)
    return CacheOptions(url, keep_answers, is_typed)
