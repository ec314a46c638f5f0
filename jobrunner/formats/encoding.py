"""Open text files of any compression and encoding, so that readers can cut their bytes at 0x0a.

In some encodings, such as UTF-16, this byte may be part of another character. Such a file is converted to UTF-8 while
it is read. Undecodable bytes are kept: in a str they are lone surrogates, as with Python's `surrogateescape`.
"""

import codecs
import re
from typing import BinaryIO, cast

import msgspec

from jobrunner.formats.sniff import HEAD_BYTES, Content, is_cut_safely, recognise, recognise_text
from jobrunner.storage.compression import DecompressedFile
from jobrunner.storage.filesystem import read_exactly

ENDLESS = 1 << 62  # Stands for an unknown size.
_BLOCK_BYTES = 1 << 20
_SURROGATE_LINE = re.compile("[\ud800-\udfff][^\n]*")
_SURROGATE = re.compile("[\ud800-\udfff]")


class TextFile(msgspec.Struct, frozen=True):
    """An open text file."""

    file: BinaryIO
    ahead: bytes = b""  # Bytes of the text that were read already. `file` continues after them.
    encoding: str = "utf-8"
    first: int = 0  # Position of the text in the file, after a byte order mark.
    whole: bool = False  # The file can only be read from its start.
    foreign: str = ""  # If the file is no text: its format, and how to read it.
    recoded: bool = False  # `file` gives UTF-8 with lone surrogates, whatever the encoding was.

    def decode(self, data: bytes) -> str:
        """Decode whole lines. Raises UnicodeDecodeError for undecodable bytes."""
        return data.decode(self.encoding)

    def keep(self, data: bytes) -> tuple[str, int]:
        """Decode whole lines. Undecodable bytes become lone surrogates. Also return the number of lines with any."""
        text = data.decode(self.encoding, "surrogatepass" if self.recoded else _KEEP)
        return text, len(_SURROGATE_LINE.findall(text))

    def replace(self, data: bytes) -> str:
        """Decode whole lines. Undecodable bytes become U+FFFD."""
        if self.recoded:
            return _SURROGATE.sub("\ufffd", data.decode(self.encoding, "surrogatepass"))
        return data.decode(self.encoding, "replace")


def open_text(file: BinaryIO, url: str, *, encoding: str = "", ahead_bytes: int = HEAD_BYTES) -> TextFile:
    """Open a text file. `encoding` is what the user says; "" means UTF-8, unless a byte order mark says otherwise.

    Reads `ahead_bytes` at once to recognise the file. They must be at least HEAD_BYTES, or the size of a smaller file.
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
    if encoding == "utf-8" or is_cut_safely(encoding):
        return TextFile(file, ahead, encoding, content.mark, whole)
    return TextFile(cast(BinaryIO, _Recoded(ahead, file, encoding)), first=content.mark, whole=True, recoded=True)


class _Recoded:
    """Converts a file to UTF-8. Undecodable bytes become lone surrogates. `ahead` was read from the file before."""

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
    """Codec error handler that keeps undecodable bytes as lone surrogates, where this is possible."""
    if not isinstance(error, UnicodeDecodeError):
        raise error
    wide = error.encoding.lower().replace("_", "-").startswith(("utf-16", "utf-32"))
    try:
        return codecs.lookup_error("surrogatepass" if wide else "surrogateescape")(error)
    except UnicodeDecodeError:  # Cut off, or an ASCII byte, for which there is no surrogate.
        return "\ufffd", error.end


def escape_surrogates(text: str) -> str:
    """Replace lone surrogates by \\udNNN, because messages are UTF-8. File names and undecodable lines contain them."""
    return text.encode("utf-8", "backslashreplace").decode()


_KEEP = "jobrunner.keep"
codecs.register_error(_KEEP, _keep)
