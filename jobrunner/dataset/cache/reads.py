"""Notices that a call reads a file or a variable that neither its key nor the guard covers, and so may go stale.

Libraries read their certificates and settings in passing. So a library's read counts only for a file of the project, or
for a path among the call's arguments. Native code raises no audit event, and goes unnoticed.
"""

import os
import re
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import PurePath
from types import FrameType
from typing import Any

from jobrunner.data.formats.binary.whole_files import File
from jobrunner.dataset.cache.options import CoveredFiles
from jobrunner.engine.functions.context import CallContext, current_call, shipped_files
from jobrunner.engine.program.modules import is_installed
from jobrunner.engine.program.variables import is_looking_up_variable
from jobrunner.engine.resume.submitter.file_digests import file_digest
from jobrunner.engine.resume.task import variable_lookups
from jobrunner.engine.resume.task.opened_files import callers, is_library
from jobrunner.engine.shipping.loading import audit
from jobrunner.protocol.secret_masking import is_credential
from jobrunner.support.system.portability import selection

# These modules of the standard library open a file on behalf of their caller.
_OPENER = re.compile(
    r"/(pathlib|gzip|bz2|lzma|compression|zipfile|tarfile|shutil|configparser|wave)[/.]|<frozen codecs>"
)

# The times of files come from a clock that may lag by this much.
_FILE_CLOCK_LAG_NS = 20_000_000


class FileRule:
    """Decides which files the calls of one function in one attempt may read."""

    def __init__(self, covered: CoveredFiles) -> None:
        self._covered = covered
        self._started_ns = time.time_ns() - _FILE_CLOCK_LAG_NS

    def forbids(self, path: str, arguments: tuple[object, ...]) -> bool:
        """Return whether the read that is being audited would make an answer depend on a file. Raises OSError."""
        values = list(_leaves(arguments))
        reader = next((file for file in callers() if not _OPENER.search(file)), "")
        is_argument = path in (value for value in values if type(value) is str)
        if is_library(reader) and not is_argument and not _is_data_of_project(path):
            return False

        real = os.path.realpath(path)
        if is_installed(real) or real.startswith(selection.KERNEL_DIRECTORIES) or not os.path.isfile(real):
            return False
        # This also notices an edit while the job runs, and a worker with another version.
        if digests := self._covered.digests.get(os.path.basename(real)):
            if file_digest(real) in digests:
                return False
        # The calls have made this file themselves, as they do with a download.
        elif os.stat(real).st_ctime_ns >= self._started_ns:
            return False

        in_key = (value.path for value in values if isinstance(value, File))
        if any(PurePath(real).is_relative_to(os.path.realpath(known)) for known in (*in_key, *shipped_files())):
            return False
        places = (PurePath(real), *PurePath(real).parents)
        patterns = map(os.path.realpath, self._covered.patterns)
        return not any(str(place) == pattern or place.full_match(pattern) for pattern in patterns for place in places)


def _is_data_of_project(path: str) -> bool:
    """Return whether a file lies below the working directory or the calling code, and is neither hidden nor code."""
    if path.endswith((".py", ".pyc")):
        return False
    own_file = next((file for file in callers() if not is_library(file)), "")
    directories = {os.getcwd(), os.path.dirname(os.path.abspath(own_file))}
    if os.path.isabs(path):
        # These hold the files of all programs.
        directories -= {os.sep, os.path.expanduser("~")}

    file = PurePath(os.path.abspath(path))
    inner_paths = (file.relative_to(directory) for directory in directories if file.is_relative_to(directory))
    return any(not any(name.startswith(".") for name in inner.parts) for inner in inner_paths)


class WatchedCall(CallContext):
    """The context of one call, or of the setup, of a function with a cache."""

    rule: FileRule | None = None
    arguments: tuple[object, ...] = ()
    variables: frozenset[str] | None = None  # Those that it may look up. None means all.
    # An error in a hook could be caught by the function.
    forbidden_file: str = ""
    forbidden_variable: str = ""


@cache
def start_watching() -> None:
    audit.listen(["open", "sqlite3.connect"], _note_read)
    variable_lookups.listen(_note_lookup)


def _note_lookup(name: str, frame: FrameType) -> None:
    call = current_call.get()
    if not isinstance(call, WatchedCall) or call.variables is None or name in call.variables:
        return
    # This lookup must not be noted again.
    token = current_call.set(None)
    value = os.environ.get(name)
    # Native libraries probe for their options, which looks like a lookup by their caller.
    is_probe = value is None and not is_looking_up_variable(frame)
    if not is_probe and not is_credential(name, value):
        call.forbidden_variable = name
    current_call.reset(token)


def _note_read(event: str, event_arguments: tuple[Any, ...]) -> None:
    call = current_call.get()
    if not isinstance(call, WatchedCall) or call.rule is None:
        return
    # A log or another file that the function also writes is no input of its answers.
    if event == "open" and event_arguments[2] & os.O_ACCMODE != os.O_RDONLY:
        return

    # The rule reads files too.
    token = current_call.set(None)
    # The file may be a descriptor, or be gone.
    with suppress(OSError, TypeError, ValueError):
        path = os.fsdecode(event_arguments[0])
        if call.rule.forbids(path, call.arguments):
            call.forbidden_file = path
    current_call.reset(token)


def _leaves(value: object) -> Iterator[object]:
    if isinstance(value, dict | list | tuple):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _leaves(item)
    else:
        yield value
