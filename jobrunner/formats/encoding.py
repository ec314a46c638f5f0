"""Decompression and decoding of text files, so that readers can split their bytes at 0x0a.

In some encodings, such as UTF-16, that byte can be part of another character. Such files are transcoded to UTF-8 on the
fly. Undecodable bytes are preserved as lone surrogates, as with Python's `surrogateescape`.
"""

import codecs
import re
from typing import BinaryIO, cast

import msgspec

from jobrunner.formats.sniff import HEAD_BYTES, Content, is_splittable, recognise, recognise_text
from jobrunner.storage.compression import DecompressedFile
from jobrunner.storage.filesystem import read_exactly

ENDLESS = 1 << 62  # Sentinel for an unknown size.
_BLOCK_BYTES = 1 << 20
_SURROGATE_LINE = re.compile("[\ud800-\udfff][^\n]*")
_SURROGATE = re.compile("[\ud800-\udfff]")


class TextFile(msgspec.Struct, frozen=True):
    """An open text file."""

    file: BinaryIO
    ahead: bytes = b""  # Text that was already read; `file` is positioned after it.
    encoding: str = "utf-8"
    first: int = 0  # File offset of the text, after any byte order mark.
    whole: bool = False  # The file is not splittable.
    foreign: str = ""  # For a file that is not readable as text: its format and a hint.
    recoded: bool = False  # `file` yields UTF-8 with lone surrogates, regardless of the original encoding.

    def decode(self, data: bytes) -> str:
        """Decode complete lines. Raises UnicodeDecodeError for undecodable bytes."""
        return data.decode(self.encoding)

    def keep(self, data: bytes) -> tuple[str, int]:
        """Decode complete lines, mapping undecodable bytes to lone surrogates. Also count the affected lines."""
        text = data.decode(self.encoding, "surrogatepass" if self.recoded else _KEEP)
        return text, len(_SURROGATE_LINE.findall(text))

    def replace(self, data: bytes) -> str:
        """Decode complete lines, replacing undecodable bytes with U+FFFD."""
        if self.recoded:
            return _SURROGATE.sub("\ufffd", data.decode(self.encoding, "surrogatepass"))
        return data.decode(self.encoding, "replace")


def open_text(file: BinaryIO, url: str, *, encoding: str = "", ahead_bytes: int = HEAD_BYTES) -> TextFile:
    """Open a text file. `encoding` is the user's setting ("" means UTF-8); a byte order mark overrides it.

    Reads `ahead_bytes` up front to detect the format. That must be at least HEAD_BYTES, or the size of a smaller file.
    Raises BadCompression.
    """
    head = read_exactly(file, ahead_bytes)
    content = recognise(head[:HEAD_BYTES], url, encoding=encoding)
    if content.foreign:
        return TextFile(file, foreign=content.foreign)
    if content.compression:
        file.seek(0)
        decompressed = cast(BinaryIO, DecompressedFile(file, url, content.compression))
        head = read_exactly(decompressed, HEAD_BYTES)
        content = recognise_text(head, encoding=encoding)
        if content.foreign:
            return TextFile(file, foreign=content.foreign)
        return _text_file(decompressed, head, content, whole=True)
    return _text_file(file, head, content, whole=False)


def _text_file(file: BinaryIO, head: bytes, content: Content, *, whole: bool) -> TextFile:
    ahead = head[content.mark :]
    encoding = codecs.lookup(content.encoding).name.replace("utf-8-sig", "utf-8") if content.encoding else "utf-8"
    if encoding == "utf-8" or is_splittable(encoding):
        return TextFile(file, ahead, encoding, content.mark, whole)
    return TextFile(cast(BinaryIO, _Recoded(ahead, file, encoding)), first=content.mark, whole=True, recoded=True)


class _Recoded:
    """A stream that transcodes `ahead`, then `file`, to UTF-8. Undecodable bytes become lone surrogates."""

    def __init__(self, ahead: bytes, file: BinaryIO, encoding: str) -> None:
        self._file = file
        self._decoder = codecs.getincrementaldecoder(encoding)(_KEEP)
        self._data = self._decoder.decode(ahead).encode("utf-8", "surrogatepass")
        self._ended = False

    def read(self, size: int) -> bytes:
        while not self._data and not self._ended:
            data = read_exactly(self._file, _BLOCK_BYTES)
            self._ended = not data
            self._data = self._decoder.decode(data, self._ended).encode("utf-8", "surrogatepass")
        some, self._data = self._data[:size], self._data[size:]
        return some


def _keep(error: UnicodeError) -> tuple[str | bytes, int]:
    """Handle a decoding error by preserving the bytes as lone surrogates where possible."""
    if not isinstance(error, UnicodeDecodeError):
        raise error
    wide = error.encoding.lower().replace("_", "-").startswith(("utf-16", "utf-32"))
    try:
        return codecs.lookup_error("surrogatepass" if wide else "surrogateescape")(error)
    except UnicodeDecodeError:  # Truncated input, or an ASCII byte, which has no surrogate.
        return "\ufffd", error.end


def escape_surrogates(text: str) -> str:
    """Escape the lone surrogates of file names and undecodable lines as \\udNNN, because messages are UTF-8."""
    return text.encode("utf-8", "backslashreplace").decode()


_KEEP = "jobrunner.keep"
codecs.register_error(_KEEP, _keep)
