"""Detection of a file's compression, text encoding or binary format from its first bytes.

The client runs this before the job starts, so that unsplittable files are not split and unreadable files are rejected
by name. Readers repeat it for every file that they read from the start.
"""

import codecs
import re
from functools import lru_cache

import msgspec

from jobrunner.errors import SpecError
from jobrunner.storage.urls import compression_of

HEAD_BYTES = 512

# The UTF-32 LE byte order mark starts with the UTF-16 LE one, so it must come first.
_MARKS = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
_COMPRESSED = (
    (b"\x1f\x8b\x08", "gzip"),
    (b"\x28\xb5\x2f\xfd", "zstd"),
    (b"\x50\x2a\x4d\x18", "zstd"),  # pzstd output starts with a skippable frame.
    (b"\xfd7zXZ\x00", "xz"),
    (b"\x04\x22\x4d\x18", "lz4"),
)
_UNPACK = "unpack it"
_FOREIGN = (  # Magic numbers of binary formats.
    (b"PK\x03\x04", "a ZIP archive (possibly a spreadsheet)", _UNPACK),
    (b"PK\x05\x06", "a ZIP archive", _UNPACK),
    (b"7z\xbc\xaf\x27\x1c", "a 7z archive", _UNPACK),
    (b"Rar!\x1a\x07", "a RAR archive", _UNPACK),
    (b"\x1f\x9d", "compressed by `compress`", _UNPACK),
    (b"\x89LZO\x00", "compressed by lzop", _UNPACK),
    (b"\x02\x21\x4c\x18", "compressed in the legacy lz4 format", _UNPACK),
    (b"\xff\x06\x00\x00sNaPpY", "compressed as framed snappy", _UNPACK),
    (b"SEQ\x06", "a Hadoop SequenceFile", 'input_format = "sequence" reads it'),
    (b"PAR1\x15", "a Parquet file", 'input_format = "parquet" reads it'),
    (b"ARROW1\x00\x00", "an Arrow file", "convert it to Parquet"),
    (b"Obj\x01", "an Avro file", "convert it to Parquet"),
    (b"SQLite format 3\x00", "an SQLite database", "export its tables"),
    (b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1", "a legacy Excel or Word document", "save it as CSV"),
    (b"\x89PNG\r\n\x1a\n", "an image", "use text input"),
    (b"\xff\xd8\xff", "an image", "use text input"),
    (b"\x7fELF", "a program", "use text input"),
)
_TEXT = re.compile(rb"[\t\n\r -~]{2}[\t\n\r -\xff]*+")  # Matches most text, and no other format except bzip2.
_NUL_HEADED = ((b"ORC", "an ORC file", "convert it to Parquet"), (b"%PDF-", "a PDF", "use text input"))


class Content(msgspec.Struct, frozen=True):
    compression: str = ""  # "" if the file is not compressed.
    mark: int = 0  # Length of the byte order mark in bytes.
    encoding: str = ""  # From the byte order mark or the user's setting; "" means UTF-8.
    foreign: str = ""  # For a file that is not readable as text: its format and a hint.

    @property
    def whole(self) -> bool:
        """True if the file is not splittable."""
        return bool(self.compression) or not is_splittable(self.encoding or "utf-8")


_PLAIN = Content()


def recognise(head: bytes, url: str, *, encoding: str = "") -> Content:
    """Detect a file's format from its first HEAD_BYTES. `encoding` is the user's setting, or ""."""
    if not encoding and _TEXT.fullmatch(head) and not compression_of(url) and not head.startswith(b"BZh"):
        return _PLAIN
    compression = _compression(head, url)
    return Content(compression) if compression else recognise_text(head, encoding=encoding)


def recognise_text(head: bytes, *, encoding: str = "") -> Content:
    """Detect the format of uncompressed data. A byte order mark overrides `encoding`."""
    for magic, what, help in _FOREIGN:
        if head.startswith(magic):
            return Content(foreign=f"{what}: {help}")
    if head[257:262] == b"ustar":
        return Content(foreign=f"a tar archive: {_UNPACK}")
    for mark, name in _MARKS:
        if head.startswith(mark):
            return Content(mark=len(mark), encoding=name)
    if not encoding and b"\x00" in head:
        for magic, what, help in _NUL_HEADED:
            if head.startswith(magic):
                return Content(foreign=f"{what}: {help}")
        if name := _guess_utf16(head):
            return Content(foreign=f"{name.upper()} without a byte order mark: input.encoding = {name} reads it")
    return Content(encoding=encoding)


def _compression(head: bytes, url: str) -> str:
    """Detect compression by magic number, falling back to the extension. A wrong extension fails at read time."""
    for magic, kind in _COMPRESSED:
        if head.startswith(magic):
            return kind
    if head[:3] == b"BZh" and head[4:10] in (b"1AY&SY", b"\x17rE8P\x90"):  # The second marks an empty file.
        return "bz2"
    named = compression_of(url)
    return "lz4_hadoop" if named == "lz4" else named


def _guess_utf16(head: bytes) -> str:
    """Return "utf-16-le" or "utf-16-be" if zero and non-zero bytes alternate, as in Latin text; otherwise ""."""
    even, odd = head[0:64:2], head[1:64:2]
    if len(odd) < 4:
        return ""
    if not any(odd) and 0 not in even:
        return "utf-16-le"
    return "utf-16-be" if not any(even) and 0 not in odd else ""


@lru_cache(maxsize=64)
def is_splittable(encoding: str) -> bool:
    """Return True if text in this encoding can be split at any 0x0a byte and each part decoded independently."""
    name = codecs.lookup(encoding).name
    if name == "utf-8":
        return True
    if name.startswith(("iso2022", "hz", "utf-7", "unicode_escape", "raw_unicode_escape", "punycode")):
        return False
    ends = (bytes([byte, 10]).decode(name, "replace") for byte in range(256))
    return all(text.endswith("\n") for text in ends)


def check_encoding(word: str, encoding: str) -> None:
    """Raise SpecError for an unknown encoding. "" is allowed."""
    try:
        known = not encoding or codecs.lookup(encoding)._is_text_encoding
    except LookupError:
        known = False
    if not known:
        raise SpecError(f"{word}: found {encoding!r}, allowed: a Python text encoding, such as latin-1 or cp1252")
