"""Extraction of a job's side files to the worker's disk, shared by all of the job's processes.

    blobs/<code hash>             the code bundle
    blobs/<code hash>.files/      side files, extracted archives, and symlinks into the previous working directory

As in Hadoop, this becomes the working directory of the job's processes, so `open("stop.txt")` works, even in native
libraries. The symlinks keep other relative paths working.
"""

import contextlib
import os
import shutil
import tarfile
import tempfile
from collections.abc import Iterator, Sequence
from itertools import islice

from jobrunner.data.storage.blobs import read_stored
from jobrunner.data.storage.filesystem import read_head
from jobrunner.engine.functions.context import set_files
from jobrunner.engine.shipping.bundle import SideFile
from jobrunner.support.system.files import make_directories

_LINKS_MAX = 10_000


def enter_files(files: Sequence[SideFile], code_file: str) -> None:
    """Extract the files next to `code_file` if necessary, and change into their directory.

    Raises OSError, or tarfile.TarError or shutil.ReadError for a corrupt archive.
    """
    directory = f"{code_file}.files"
    if not os.path.isdir(directory):
        made = tempfile.mkdtemp(prefix=f"{os.path.basename(directory)}-", dir=os.path.dirname(code_file))
        try:
            _write_files(files, made)
            os.rename(made, directory)
        except BaseException as error:
            shutil.rmtree(made, ignore_errors=True)
            if not (isinstance(error, OSError) and os.path.isdir(directory)):  # Another process won the race.
                raise
    _change_to(directory, files)


@contextlib.contextmanager
def files_here(files: Sequence[SideFile]) -> Iterator[None]:
    """Like `enter_files`, but use a temporary directory for the duration of the block."""
    if not files:
        yield
        return
    before = os.getcwd()
    with tempfile.TemporaryDirectory(prefix="jobrunner-files-") as directory:
        _write_files(files, directory)
        _change_to(directory, files)
        try:
            yield
        finally:
            os.chdir(before)
            set_files({})


def _change_to(directory: str, files: Sequence[SideFile]) -> None:
    os.chdir(directory)
    set_files({file.name: os.path.join(directory, file.name) for file in files})


def _write_files(files: Sequence[SideFile], directory: str) -> None:
    for file in files:
        path = os.path.join(directory, file.name)
        if levels := file.name.count("/"):
            make_directories(os.path.dirname(path), levels=levels)
        if file.archive:
            _unpack(file, path)
            continue
        _write(file, path)
        os.chmod(path, 0o555 if file.executable else 0o444)  # Read-only, because all tasks share it.
    _link_all(directory)


def _write(file: SideFile, path: str) -> None:
    with open(path, "xb") as written:
        if file.is_stored:
            written.writelines(read_stored(file.data))
        else:
            written.write(file.data)


def _unpack(archive: SideFile, path: str) -> None:
    """Extract an archive into a directory of the same name."""
    packed = f"{path}.packed"
    _write(archive, packed)
    os.mkdir(path)
    if read_head(packed, 2) == b"PK":
        shutil.unpack_archive(packed, path, "zip")
    else:
        with tarfile.open(packed) as opened:
            # Archived virtual environments contain links to outside files. Filters require Python 3.11.4.
            opened.extraction_filter = getattr(tarfile, "tar_filter", None)
            opened.extractall(path)
    os.unlink(packed)
    for directory, _, _ in os.walk(path):
        os.chmod(directory, 0o700)  # Only root could empty a read-only directory.


def _link_all(directory: str) -> None:
    """Symlink each entry of the working directory into `directory`, skipping names that already exist."""
    with contextlib.suppress(FileNotFoundError, PermissionError), os.scandir(os.getcwd()) as entries:
        for entry in islice(entries, _LINKS_MAX):
            with contextlib.suppress(FileExistsError):
                os.symlink(entry.path, os.path.join(directory, entry.name))
