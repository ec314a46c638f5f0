"""ZIP archives with one file, which line-based formats read like any other compressed file."""

import zipfile
from typing import BinaryIO, cast

from jobrunner.data.storage.filesystem import read_exactly


class ZipMemberReader:
    """A reader of the only file in a seekable archive. Raises ValueError, EOFError and zlib.error."""

    def __init__(self, file: BinaryIO) -> None:
        try:
            archive = zipfile.ZipFile(cast(BinaryIO, _FullReadFile(file)))
            members = [member for member in archive.infolist() if not _is_ignored(member)]
            if len(members) != 1:
                raise ValueError(f"it holds {len(members)} files instead of one")
            self._member = archive.open(members[0].filename)
        except (zipfile.BadZipFile, RuntimeError) as error:  # RuntimeError: encrypted, or unsupported compression.
            raise ValueError(str(error)) from error

    def read(self, size: int) -> bytes:
        try:
            return self._member.read(size)
        except zipfile.BadZipFile as error:
            raise ValueError(str(error)) from error


class _FullReadFile:
    """A wrapper that completes the short reads of a remote file, which zipfile would mistake for the end."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self.seek = file.seek
        self.tell = file.tell
        self.seekable = file.seekable

    def read(self, size: int = -1) -> bytes:
        if size < 0:
            return self._file.read()
        return read_exactly(self._file, size)


def _is_ignored(member: zipfile.ZipInfo) -> bool:
    return member.is_dir() or member.filename.startswith("__MACOSX/") or member.filename.endswith(".DS_Store")
