"""The check that a job's input contains no path into a package that was copied to the worker.

Paths in the job's variables are redirected to the copy, but paths in records are not, so two paths to the same file
would compare unequal. The submitter disables the redirection if it detects such a comparison
(`packing/compared_paths.py`), but only tasks see the records.
"""

import os
import re

import msgspec
import pyarrow as pa

from jobrunner.data.formats.values.spool import encode_table
from jobrunner.engine.shipping.loading.importing import package_copy
from jobrunner.support.errors import NonRetryableError

# Ignore source files, which appear in tracebacks in logs and bad records.
_NO_SOURCE_FILE = rb"(?![\w/]+\.py)"


def refuse_package_paths(records: list[object] | pa.RecordBatch) -> None:
    """Raise NonRetryableError if a variable's path was redirected, and `records` contain a path into a package."""
    if not package_copy.redirected_path:
        return
    data = _serialized(records)
    for root in package_copy.roots:
        if re.search(re.escape(os.fsencode(root + os.sep)) + _NO_SOURCE_FILE, data):
            raise NonRetryableError(
                f"the input has paths into the package {root}, which would not match the job's own path "
                f"{package_copy.redirected_path}, which is redirected to a worker's copy; make the input's paths "
                f"relative, or create {root}/.jobrunner-skip, so that workers use the original files"
            )


def _serialized(records: list[object] | pa.RecordBatch) -> bytes | memoryview:
    """Return bytes that contain all strings in the records. Searching them is much faster than visiting each value."""
    if isinstance(records, pa.RecordBatch):
        return memoryview(encode_table(records))
    try:
        return msgspec.msgpack.encode(records, enc_hook=_path_as_text)
    except TypeError, ValueError, OverflowError, RecursionError:  # For example, an integer of over 64 bits.
        return repr(records).encode(errors="replace")


def _path_as_text(value: object) -> str | None:
    return str(value) if isinstance(value, str | os.PathLike) else None
