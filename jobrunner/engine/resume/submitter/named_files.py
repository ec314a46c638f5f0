"""Detection of data file paths in a stage's code. A native library may read these without a Python audit event.

Tasks record these files as if they had opened them (see `resume/task/opened_files.py`). Only the suffixes of data and
model files are recognized, so that a log or a marker file does not prevent reuse.
"""

import os
import re
import sys
from collections.abc import Collection, Iterable, Iterator

_FILES_MAX = 100
_DIRECTORIES_MAX = 20
_DEPTH_MAX = 2
_PATH_CHARS_MAX = 1_000
_SUFFIX = (
    r"\.(?i:parquet|pq|arrow|feather|ipc|orc|avro|[ct]sv|txt|(?:nd|geo)?jsonl?|xml|xlsx?|db|sqlite3?|duckdb|mmdb|np[yz]"
    r"|h5|hdf5|nc|mat|onnx|safetensors|gguf|pth?|bin|model|faiss|index|shp|gpkg|tiff?|tar|tgz|gz|bz2|zst)"
)
_WHOLE_PATH = re.compile(rf".*{_SUFFIX}")

# A character of a path inside a query, a URL or a command.
_PATH_CHARACTER = r"""[^\s'"=:,()]"""

_EMBEDDED_PATH = re.compile(rf"(?<!{_PATH_CHARACTER}){_PATH_CHARACTER}+{_SUFFIX}(?![\w.])")
# These modules of the standard library are native or run programs. SQLite raises no audit event for ATTACH.
_UNAUDITED_MODULES = frozenset({"sqlite3", "_sqlite3", "dbm", "shelve", "subprocess"})


def may_read_unaudited(packages: Iterable[str], names: Collection[str]) -> bool:
    """Return whether code that uses these top-level modules and these names may read files without audit events."""
    if "popen" in names or "system" in names:  # os.popen and os.system.
        return True
    modules = {*packages} - {"jobrunner", ""}
    return any(name in _UNAUDITED_MODULES or name not in sys.stdlib_module_names for name in modules)


def named_files(texts: Collection[str], module_directories: Collection[str]) -> tuple[str, ...]:
    """Return the paths of the data files in `texts`, which need not exist on this machine.

    The code may join such a name to a directory that is named in `texts`, or to one of `module_directories`.
    """
    names = sorted({name for text in texts for name in _paths_in(text)})[:_FILES_MAX]
    if not names:
        return ()
    parts = sorted(text for text in texts if text.strip("/") and len(text) <= _PATH_CHARS_MAX)
    directories = list(dict.fromkeys(["", *module_directories]))
    for _ in range(_DEPTH_MAX):
        subdirectories = (os.path.join(directory, text) for directory in directories for text in parts)
        directories = list(dict.fromkeys([*directories, *filter(os.path.isdir, subdirectories)]))[:_DIRECTORIES_MAX]
    joined = (os.path.join(directory, name.lstrip("/")) for directory in directories for name in names)
    paths = dict.fromkeys([*filter(os.path.isfile, joined), *names])
    # The plan cannot hold surrogates.
    return tuple(filter(str.isprintable, paths))[:_FILES_MAX]


def _paths_in(text: str) -> Iterator[str]:
    if _WHOLE_PATH.fullmatch(text):
        yield text
    yield from _EMBEDDED_PATH.findall(text)
