"""The data files that a stage's code names. A native library may read them without raising an audit event.

Tasks record these files as if they had opened them (see `resume/task/opened_files.py`). Only the suffixes of data and
model files are recognized, so that a log or a marker file does not prevent reuse.
"""

import os
import re
import sys
from collections.abc import Collection, Iterable, Iterator

_FILES_MAX = 100
_DIRECTORIES_MAX = 20
_LEVELS = 2
_PATH_CHARS_MAX = 1_000
_SUFFIX = (
    r"\.(?i:parquet|pq|arrow|feather|ipc|orc|avro|[ct]sv|txt|(?:nd|geo)?jsonl?|xml|xlsx?|db|sqlite3?|duckdb|mmdb|np[yz]"
    r"|h5|hdf5|nc|mat|onnx|safetensors|gguf|pth?|bin|model|faiss|index|shp|gpkg|tiff?|tar|tgz|gz|bz2|zst)"
)
_WHOLE = re.compile(rf".*{_SUFFIX}")
_PATH_CHARACTER = r"""[^\s'"=:,()]"""  # A character of a path inside a query, a URL or a command.
_EMBEDDED = re.compile(rf"(?<!{_PATH_CHARACTER}){_PATH_CHARACTER}+{_SUFFIX}(?![\w.])")
# These modules of the standard library are native or run programs. SQLite raises no audit event for ATTACH.
_READERS = frozenset({"sqlite3", "_sqlite3", "dbm", "shelve", "subprocess"})


def may_read_unseen(packages: Iterable[str], names: Collection[str]) -> bool:
    """Return whether code that uses these top-level modules and these names may read a file without an event."""
    if "popen" in names or "system" in names:  # os.popen and os.system.
        return True
    return any(name in _READERS or name not in sys.stdlib_module_names for name in {*packages} - {"jobrunner", ""})


def named_files(texts: Collection[str], homes: Collection[str]) -> tuple[str, ...]:
    """Return the paths of the data files in `texts`, which need not exist on this machine.

    The code may join such a name to a directory in `texts` or in `homes`, which are the directories of its modules.
    """
    names = sorted({name for text in texts for name in _names(text)})[:_FILES_MAX]
    if not names:
        return ()
    parts = sorted(text for text in texts if text.strip("/") and len(text) <= _PATH_CHARS_MAX)
    directories = list(dict.fromkeys(["", *homes]))
    for _ in range(_LEVELS):
        below = (os.path.join(directory, text) for directory in directories for text in parts)
        directories = list(dict.fromkeys([*directories, *filter(os.path.isdir, below)]))[:_DIRECTORIES_MAX]
    joined = (os.path.join(directory, name.lstrip("/")) for directory in directories for name in names)
    paths = dict.fromkeys([*filter(os.path.isfile, joined), *names])
    return tuple(filter(str.isprintable, paths))[:_FILES_MAX]  # The plan cannot hold surrogates.


def _names(text: str) -> Iterator[str]:
    if _WHOLE.fullmatch(text):
        yield text
    yield from _EMBEDDED.findall(text)
