"""Extraction of a job's side files to the worker's disk, shared by all of the job's processes.

    blobs/<code hash>             the code bundle
    blobs/<code hash>.files/      side files, extracted archives, and symlinks into the previous working directory
    blobs/<code hash>.packages/   the job's local packages, and symlinks to their neighbouring files on this host.
                                  Also other modules that have side files beside them, with symlinks to those

As in Hadoop, `.files` is the working directory of the job's processes, so `open("stop.txt")` works, even in native
libraries. The symlinks keep other relative paths working.
"""

import contextlib
import errno
import os
import sys
import tarfile
import tempfile
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

from jobrunner.data.storage.blobs import read_stored
from jobrunner.data.storage.filesystem import read_head
from jobrunner.engine.functions.context import set_files
from jobrunner.engine.shipping.bundle import PackageFiles, SideFile
from jobrunner.engine.shipping.loading import audit
from jobrunner.engine.shipping.loading.importing import package_copy
from jobrunner.support.system.files import make_directories, remove_tree

_LINKS_MAX = 10_000

# Enough parent directories to reach the workspace from a package in `libs/NAME/src`.
_LINKED_LEVELS = 4


def enter_files(files: Sequence[SideFile], code_file: str) -> None:
    """Extract the files next to `code_file` if necessary, and change into their directory.

    Raises OSError, or tarfile.TarError or shutil.ReadError for a corrupt archive.
    """
    directory = f"{code_file}.files"
    _extract(directory, partial(_write_files, files))
    _change_to(directory, files)


def enter_packages(packages: PackageFiles, code_file: str) -> None:
    """Extract the packages next to `code_file` if necessary, and make the job's modules use that copy."""
    package_copy.directory = os.path.realpath(f"{code_file}.packages")
    package_copy.roots = packages.roots
    package_copy.directories = packages.directories
    package_copy.side_files_directory = os.path.realpath(f"{code_file}.files")
    _extract(package_copy.directory, partial(_write_packages, packages))
    sys.path.insert(0, os.path.join(package_copy.directory, ".metadata"))  # For importlib.metadata.
    # Permissions do not stop root, whose files would be lost with the copy.
    if packages.directories and os.geteuid() == 0:
        audit.listen(["open", "os.mkdir"], _refuse_new_file_in_copy)


def _refuse_new_file_in_copy(event: str, arguments: tuple[Any, ...]) -> None:
    creates = event == "os.mkdir" or arguments[-1] & os.O_CREAT
    if not creates or isinstance(arguments[0], int):
        return
    path = os.fsdecode(arguments[0])
    if not path.startswith(package_copy.directory) or os.path.lexists(path):
        return
    # A subdirectory may be a link to the original.
    if os.path.realpath(path).startswith(package_copy.directory):
        raise PermissionError(errno.EACCES, "with files=, __file__ is in a read-only copy of its directory", path)


def _write_packages(packages: PackageFiles, directory: str) -> None:
    def prepare_path(path: str) -> str:
        make_directories(os.path.dirname(directory + path), levels=path.count("/") - 1)
        return directory + path

    for file in packages.files:
        path = prepare_path(file.name)
        _write(file, path)
        # `resume` compares large files by their times.
        os.utime(path, ns=(0, packages.modified_ns[file.name]))
    for name, text in packages.metadata.items():
        Path(prepare_path(f"/.metadata/{name}/METADATA")).write_text(text, "utf-8")

    for path, name in packages.side_files.items():
        # A module may be a side file too.
        with contextlib.suppress(FileExistsError):
            os.symlink(os.path.join(package_copy.side_files_directory, name), prepare_path(path))

    # These files are not shipped. On another host the link dangles, so reading fails visibly.
    for path in packages.left_out:
        with contextlib.suppress(FileExistsError):
            os.symlink(path, prepare_path(path))
    parents = {parent for root in packages.roots.values() for parent in Path(root).parents[:_LINKED_LEVELS]}
    parents |= {parent for path in packages.side_files for parent in Path(path).parents}
    for parent in map(str, parents):
        # Link the neighbouring files, unless the parent is itself in a shipped package or is already a link.
        if package_copy.path_of(parent) == parent and not os.path.islink(directory + parent):
            _link_all(directory + parent, source=parent)
    for subdirectory, _, _ in os.walk(directory):
        # Read-only, because files written here would be lost when the job ends.
        os.chmod(subdirectory, 0o500)


def _extract(directory: str, write: Callable[[str], None]) -> None:
    if not os.path.isdir(directory):
        temporary = tempfile.mkdtemp(prefix=f"{os.path.basename(directory)}-", dir=os.path.dirname(directory))
        try:
            write(temporary)
            os.rename(temporary, directory)
        except BaseException as error:
            remove_tree(temporary)
            # Otherwise another process was first.
            if not (isinstance(error, OSError) and os.path.isdir(directory)):
                raise


@contextlib.contextmanager
def temporary_side_files(files: Sequence[SideFile]) -> Iterator[None]:
    """Like `enter_files`, but use a temporary directory for the duration of the block."""
    if not files:
        yield
        return
    previous_directory = os.getcwd()
    with tempfile.TemporaryDirectory(prefix="jobrunner-files-") as directory:
        _write_files(files, directory)
        _change_to(directory, files)
        try:
            yield
        finally:
            os.chdir(previous_directory)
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
    _link_all(directory, source=os.curdir)


def _write(file: SideFile, path: str) -> None:
    with open(path, "xb") as target:
        if file.is_stored:
            # `data` is only a reference to a large blob.
            target.writelines(read_stored(file.data))
        else:
            target.write(file.data)
    os.chmod(path, 0o555 if file.executable else 0o444)  # Read-only, because all tasks share it.


def _unpack(archive: SideFile, path: str) -> None:
    packed = f"{path}.packed"
    _write(archive, packed)
    os.mkdir(path)
    if read_head(packed, 2) == b"PK":  # The magic number of zip files.
        # Lazy, because every task process loads this module at its start.
        import zipfile

        with zipfile.ZipFile(packed) as zipped:
            for member in zipped.infolist():
                extracted = zipped.extract(member, path)
                # The owner's execute bit, which zipfile does not restore.
                if (member.external_attr >> 16) & 0o100:
                    os.chmod(extracted, 0o755)
    else:
        with tarfile.open(packed) as tar:
            # Archived virtual environments contain links to outside files. The default filter refuses those.
            tar.extractall(path, filter="tar")
    os.unlink(packed)
    for directory, _, _ in os.walk(path):
        # Only root could empty a read-only directory.
        os.chmod(directory, 0o700)


def _link_all(directory: str, *, source: str) -> None:
    """Symlink each entry of `source` into `directory`, skipping names that already exist."""
    with contextlib.suppress(FileNotFoundError, PermissionError), os.scandir(os.path.abspath(source)) as entries:
        for entry in islice(entries, _LINKS_MAX):
            with contextlib.suppress(FileExistsError):
                os.symlink(entry.path, os.path.join(directory, entry.name))
