"""The environment variables of `env=`, and the refusal of those that a task needs but was not given.

Their values travel in a large blob. Unlike the plan and the code, it is neither in the masters' log nor in backups,
and it is deleted with the job.
"""

import os
import secrets
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import msgspec

from jobrunner.data.storage.blobs import ENV_BLOB, BlobSpools, catalog
from jobrunner.support.errors import NonRetryableError, SpecError
from jobrunner.support.ids import Hash

Variables = Mapping[str, str | None]  # None means that the variable is absent.

VISIBLE_GPUS = "CUDA_VISIBLE_DEVICES"

# The variables in which this worker differs from the submitter, with the worker's values.
unshared: dict[str, str | None] = {}

# Those of them that the user's code has looked up.
missed: list[str] = []

_given: set[str] = set()


def check_env(env: object) -> None:
    """Raise SpecError unless `env` is valid for `env=`. The message shows no value."""
    if isinstance(env, str) or not isinstance(env, Sequence | Mapping):
        raise SpecError('env= must be a list of names, such as ["API_KEY"], or a dict of names and values')
    for name in env:
        if not isinstance(name, str) or not name or "=" in name or "\0" in name:
            raise SpecError("env= and --env take names without values, as in `NAME=VALUE jobrunner run --env NAME ...`")
        value = env[name] if isinstance(env, Mapping) else None
        if not isinstance(value, str | None) or "\0" in (value or ""):
            raise SpecError(f"env=: the value of {name} must be None, or text without NUL")


def resolve_env(env: Sequence[str] | Variables) -> Variables:
    """Return the values for `env=`, where a list names variables of this process. Raises SpecError."""
    check_env(env)
    if isinstance(env, Mapping):
        return env
    for name in env:
        if name not in os.environ:
            raise SpecError(f'env: {name} is not set; set it, or pass env={{"{name}": None}} if it should be absent')
    return {name: os.environ[name] for name in env}


def store_env(variables: Variables, spools: BlobSpools) -> None:
    encoded = {os.fsencode(name): None if value is None else os.fsencode(value) for name, value in variables.items()}
    store_secret(ENV_BLOB, encoded, spools)


def stored_env(large_blobs: Mapping[str, Hash], directory: str = "") -> Variables:
    """Return a job's variables, from `directory` or else from the catalog. A replay has none."""
    encoded = stored_secret(ENV_BLOB, large_blobs, directory) or {}
    return {os.fsdecode(name): None if value is None else os.fsdecode(value) for name, value in encoded.items()}


def store_secret(name: str, value: object, spools: BlobSpools) -> None:
    spool = spools.create(name)
    # The plan has the blob's hash, from which a short value could be guessed without the salt.
    spool.append([msgspec.msgpack.encode((secrets.token_bytes(), value))])
    spool.finish()


def stored_secret(name: str, large_blobs: Mapping[str, Hash], directory: str = "") -> Any:
    """Return what `store_secret` has stored, or None if the job has no such blob, or has lost it."""
    if name not in large_blobs:
        return None
    blob = large_blobs[name]
    with suppress(FileNotFoundError), open(f"{directory}/{blob}", "rb") if directory else catalog.open(blob) as file:
        _, value = msgspec.msgpack.decode(file.read())
        return value
    return None


def set_variables(variables: Variables) -> None:
    """Set or remove variables in this process, which makes lookups of them safe."""
    _given.update(variables)
    for name, value in variables.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
    if "TZ" in variables:
        time.tzset()


@contextmanager
def temporary_variables(variables: Variables) -> Iterator[None]:
    before = {name: os.environ.get(name) for name in variables}
    set_variables(variables)
    try:
        yield
    finally:
        set_variables(before)


def note_lookup(name: str, *, is_importing: bool) -> None:
    """Raise NonRetryableError if a task looks up a variable and would not get the submitter's value.

    An import goes on, since the globals that it computes are then replaced by the submitter's.
    """
    if name in unshared and name not in _given and os.environ.get(name) == unshared[name]:
        missed.append(name)
        if not is_importing:
            refuse_missed()


def refuse_missed() -> None:
    if missed:
        raise NonRetryableError(describe_missed())


def describe_missed() -> str:
    name = missed[-1]
    problem = "lacks it" if unshared[name] is None else "has another value"
    return (
        f"the job looks up the environment variable {name}, which the submitter has, but a worker {problem}; "
        f'pass it with env=["{name}"] (--env {name}), or do without it with env={{"{name}": None}}'
    )
