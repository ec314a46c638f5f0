"""Pre-submission validation of a local output. Runs in the client, because masters never open user URLs.

These checks only serve to fail fast. Safety comes from the masters' lock on the path, and the publishing rename.
"""

import fnmatch
import glob
import os
from collections.abc import Iterable, Sequence

from jobrunner.commit.directory.disk import PosixDisk
from jobrunner.commit.directory.paths import staging_paths
from jobrunner.commit.directory.publish import OutputState, find_foreign_files, inspect_output
from jobrunner.commit.nesting import refuse_nested
from jobrunner.data.storage.urls import canonical_url, is_local, is_utf8_encodable, local_path
from jobrunner.support.error_text import first_few
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import job_id_from_number
from jobrunner.support.spec.plan_values import FileMode
from jobrunner.support.spelling import option

# For checking path lengths; all job ids are equally long.
_ANY_JOB = job_id_from_number(0)


def canonical_output(url: str) -> str:
    """Return an output directory's absolute path with symlinks resolved. Raises SpecError if it is not local."""
    path = local_path(url, "output")
    if not path or "\0" in path:
        raise SpecError(f"output: {url!r} is not the path of a directory")
    output = canonical_url(url)
    if not is_utf8_encodable(output):
        raise SpecError(f"output: the path {output!a} is not UTF-8")
    return output


def check_output(url: str, mode: FileMode, inputs: Iterable[str] = ()) -> str:
    """Return the output's canonical URL. Raises SpecError if a job cannot currently write there.

    `inputs` are files, directories, globs and URLs, either as the user gave them or as listed.
    """
    output = canonical_output(url)
    check_new_path(output, inputs)
    _check_existing(output, mode)
    return output


def check_new_path(output: str, inputs: Iterable[str]) -> None:
    # Raises if the staging directory's name would be too long.
    staging_paths(output, _ANY_JOB)
    check_placement(output, inputs)


def check_placement(output: str, inputs: Iterable[str]) -> None:
    """Raise SpecError if a directory cannot be created at this path, or overlaps the inputs or other data."""
    _check_inputs(output, inputs)
    _check_parent(output)
    # The output must not be inside another output or a table.
    refuse_nested(output)


def _check_existing(output: str, mode: FileMode) -> None:
    if os.path.lexists(output) and not os.path.isdir(output):
        raise SpecError(f"output: {output} is a file; expected a directory that is absent or empty")
    # A rename cannot replace a mount point.
    if os.path.ismount(output):
        raise SpecError(f"output: {output} is a mount point, which cannot be replaced; use a subdirectory")

    try:
        current = inspect_output(output, PosixDisk())
    except OSError as error:
        raise SpecError(f"output: cannot inspect {output}: {error.strerror}") from error

    if current.job is not None and mode != "error":
        if not os.access(output, os.W_OK | os.X_OK):
            raise SpecError(f"output: no permission to write in {output}, which is needed to replace it")
        refuse_foreign_files(find_foreign_files(output, PosixDisk()), output)
        return

    if current.is_free:
        return
    if current.job is not None:
        raise SpecError(describe_existing(output, current))

    hint = ""
    if mode != "error":
        hint = f"; {option('mode', mode)} replaces only jobrunner outputs"
    raise SpecError(f"output: {output} exists and is not empty; expected a directory that is absent or empty{hint}")


def describe_existing(shown: str, current: OutputState) -> str:
    return f"output: {shown} exists (the output of {current.job}); name another, or use {option('mode', 'overwrite')}"


def refuse_foreign_files(names: Sequence[str], output: str) -> None:
    """Raise SpecError if an output contains files that its manifest does not list."""
    if names:
        examples = first_few(names, 1)
        raise SpecError(
            f"output: {output} holds {examples}, which no job wrote there and overwriting would delete; "
            "move it away, or choose another output"
        )


def _check_parent(output: str) -> None:
    ancestor = os.path.dirname(output)
    while not os.path.lexists(ancestor):
        ancestor = os.path.dirname(ancestor)
    if not os.path.isdir(ancestor):
        raise SpecError(f"output: {ancestor} is a file; {output} cannot be created under it")
    if not os.access(ancestor, os.W_OK | os.X_OK):
        raise SpecError(f"output: no permission to write in {ancestor}")


def _check_inputs(output: str, inputs: Iterable[str]) -> None:
    for url in inputs:
        if not is_local(url):
            continue
        path = local_path(url, "output")
        if glob.has_magic(path) and not os.path.lexists(path):
            _check_glob(output, path, url)
            continue
        path = os.path.realpath(path)
        if path == output:
            raise SpecError(f"output: {output} is also an input")
        if _is_inside(output, path):
            raise SpecError(f"output: {output} is inside the input {url}: the next run would read it")
        if _is_inside(path, output):
            raise SpecError(f"output: the input {url} is inside {output}")


def _check_glob(output: str, path: str, url: str) -> None:
    """Reject an output that an input pattern definitely matches. Other overlaps would require a listing."""
    path = os.path.abspath(path)
    prefix = _fixed_prefix(path)
    real_prefix = os.path.realpath(prefix)
    pattern = os.path.join(real_prefix, os.path.relpath(path, prefix))
    if _is_inside(real_prefix, output) or real_prefix == output:
        raise SpecError(f"output: the input {url} is inside {output}")
    if fnmatch.fnmatchcase(output, pattern) or ("**" in path and _is_inside(output, real_prefix)):
        raise SpecError(f"output: {output} matches the input {url}: the next run would read it")


def _fixed_prefix(path: str) -> str:
    """Return the longest directory prefix without wildcards."""
    while glob.has_magic(path):
        path = os.path.dirname(path)
    return path


def _is_inside(path: str, directory: str) -> bool:
    return path.startswith(directory.rstrip("/") + "/")
