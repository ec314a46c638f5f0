"""Detection of data files and directories in a stage's code. A native library may read these without an audit event.

Tasks record these files as if they had opened them (see `resume/task/opened_files.py`). Only the suffixes of data,
model and configuration files are recognized, so that a log or a marker file does not prevent reuse.
"""

import glob
import os
import re
import sys
import tempfile
from collections.abc import Collection, Iterable, Iterator

from jobrunner.data.storage.spill import spill_directory

_FILES_MAX = 100
_DIRECTORIES_MAX = 20
_DEPTH_MAX = 2
_PATH_CHARS_MAX = 1_000
_SUFFIX = (
    r"\.(?i:parquet|pq|arrow|feather|ipc|orc|avro|[ct]sv|txt|(?:nd|geo)?jsonl?|xml|xlsx?|db|sqlite3?|duckdb|mmdb|np[yz]"
    r"|h5|hdf5|nc|mat|onnx|safetensors|gguf|pth?|bin|model|faiss|index|shp|gpkg|tiff?|tar|tgz|gz|bz2|zst"
    r"|ya?ml|toml|ini|cfg|conf|md|pkl|pickle)"
)
_WHOLE_PATH = re.compile(rf".*{_SUFFIX}")

# A character of a path inside a query, a URL or a command.
_PATH_CHARACTER = r"""[^\s'"=:,()]"""

_EMBEDDED_PATH = re.compile(rf"(?<!{_PATH_CHARACTER}){_PATH_CHARACTER}+{_SUFFIX}(?![\w.])")
# The constant start of a path, as in "rates/*.parquet" or f"rates/{day}".
_EMBEDDED_DIRECTORY = re.compile(rf"(?<!{_PATH_CHARACTER})/?(?:[\w.-]++/)++(?![\w.-]+{_SUFFIX})")

# These modules of the standard library are native or run programs. SQLite raises no audit event for ATTACH.
_UNAUDITED_MODULES = frozenset({"sqlite3", "_sqlite3", "dbm", "shelve", "subprocess"})

# These raise no audit event either, so a task would not notice that an optional file has appeared.
EXISTENCE_TESTS = frozenset({"exists", "lexists", "is_file", "isfile", "stat", "access", "getsize", "getmtime"})


def may_read_unaudited(packages: Iterable[str], names: Collection[str]) -> bool:
    """Return whether code that uses these top-level modules and these names may read files without audit events."""
    if "popen" in names or "system" in names:  # os.popen and os.system.
        return True
    modules = {*packages} - {"jobrunner", ""}
    return any(name in _UNAUDITED_MODULES or name not in sys.stdlib_module_names for name in modules)


def named_files(
    texts: Collection[str], module_directories: Collection[str], own: Collection[str], *, with_directories: bool
) -> tuple[str, ...]:
    """Return the directories in `texts`, and the paths of data files, which need not exist on this machine.

    The code may join such a name to a directory that is named in `texts`, or to one of `module_directories`.
    `own` has the real paths of the job's input and output. A directory that contains one of them changes with it.
    """
    names = sorted({name for text in texts for name in _paths_in(text)})[:_FILES_MAX]
    parts = sorted(text for text in texts if text.strip("/") and len(text) <= _PATH_CHARS_MAX)
    parts += sorted({directory for text in texts for directory in _EMBEDDED_DIRECTORY.findall(text)})
    directories = list(dict.fromkeys(["", *module_directories]))
    for _ in range(_DEPTH_MAX):
        subdirectories = (os.path.join(directory, text) for directory in directories for text in parts)
        directories = list(dict.fromkeys([*directories, *filter(os.path.isdir, subdirectories)]))[:_DIRECTORIES_MAX]
    joined = [os.path.join(directory, name.lstrip("/")) for directory in directories for name in names]

    # The two ends of a computed name, such as f"rates-{year}.parquet".
    starts = [glob.escape(part) for part in parts if part.endswith(("-", "_", "=")) and part.strip("-_=")]
    ends = [name for name in parts if re.fullmatch(_SUFFIX, name)]
    computed = sorted(path for start in starts for end in ends for path in glob.glob(f"{start}*{end}"))

    changing = {*own, *map(os.path.realpath, ["", tempfile.gettempdir(), spill_directory(), *module_directories])}
    data_directories = [
        os.path.normpath(path) for path in directories if with_directories and not _contains_any(path, changing)
    ]
    other_files = [path for path in computed if os.path.realpath(path) not in own]
    # Missing files come last, so that the limit drops them first.
    paths = dict.fromkeys([*filter(os.path.isfile, joined), *data_directories, *names, *other_files, *joined])
    # The plan cannot hold surrogates.
    return tuple(filter(str.isprintable, paths))[:_FILES_MAX]


def _contains_any(directory: str, paths: Collection[str]) -> bool:
    real = os.path.realpath(directory)
    prefix = os.path.join(real, "")
    return real in paths or any(path.startswith(prefix) for path in paths)


def _paths_in(text: str) -> Iterator[str]:
    if _WHOLE_PATH.fullmatch(text):
        yield text
    yield from _EMBEDDED_PATH.findall(text)
