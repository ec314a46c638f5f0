"""Detection of a file's compression, encoding or binary format from its first bytes, and decoding of text files.

The submitter runs the detection before the job starts, so that unsplittable files are not split and unreadable ones are
rejected early. Readers repeat the detection for every file that they read from the start.

Readers split text at the byte 0x0a (newline). In encodings such as UTF-16, it can be part of another character, so the
text is transcoded to UTF-8 first. What cannot be decoded stays invalid in that text, so that only its line is bad.
"""

import bz2
import codecs
import lzma
import re
import zlib
from collections.abc import Iterator
from functools import lru_cache, partial
from itertools import chain
from typing import Any, BinaryIO, cast

import msgspec

from jobrunner.data.formats.lazy_imports import compression
from jobrunner.data.storage.filesystem import BlockStream, read_exactly
from jobrunner.data.storage.urls import compression_of, shown_url
from jobrunner.support.errors import BadInput, SpecError

HEAD_BYTES = 512

# The UTF-32 LE byte order mark starts with the UTF-16 LE one, so it must come first.
_BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
_COMPRESSION_MAGIC = (
    (b"\x1f\x8b\x08", "gzip"),
    (b"\x28\xb5\x2f\xfd", "zstd"),
    # pzstd output starts with a skippable frame.
    (b"\x50\x2a\x4d\x18", "zstd"),
    (b"\xfd7zXZ\x00", "xz"),
    (b"\x04\x22\x4d\x18", "lz4"),
)
_FILES_ADVICE = 'input_format = "files" passes each file to the map function'
UNPACK_ADVICE = f"unpack it, or {_FILES_ADVICE}"
_WORKBOOK_ADVICE = "save it as CSV, or use read_files with python-calamine, as in docs/recipes/workbooks.md"
_BINARY_MAGIC = (  # The magic number, description and advice for each binary format.
    (b"PK\x03\x04", "a ZIP archive", UNPACK_ADVICE),
    (b"PK\x05\x06", "a ZIP archive", UNPACK_ADVICE),
    (b"7z\xbc\xaf\x27\x1c", "a 7z archive", UNPACK_ADVICE),
    (b"Rar!\x1a\x07", "a RAR archive", UNPACK_ADVICE),
    (b"\x1f\x8b\x08", "compressed twice", UNPACK_ADVICE),
    (b"\x1f\x9d", "compressed by `compress`", UNPACK_ADVICE),
    (b"\x89LZO\x00", "compressed by lzop", UNPACK_ADVICE),
    (b"\x02\x21\x4c\x18", "compressed in the legacy lz4 format", UNPACK_ADVICE),
    (b"\xff\x06\x00\x00sNaPpY", "compressed as framed snappy", UNPACK_ADVICE),
    (b"SEQ\x06", "a Hadoop SequenceFile", 'input_format = "sequence" reads it'),
    (b"PAR1\x15", "a Parquet file", 'input_format = "parquet" reads it'),
    (b"ARROW1\x00\x00", "an Arrow file", 'input_format = "arrow" reads it'),
    (b"\xff\xff\xff\xff", "an Arrow stream", 'input_format = "arrow" reads it'),
    (b"FEA1\x00", "a Feather file of version 1", "write it again as version 2"),
    (b"Obj\x01", "an Avro file", 'input_format = "avro" reads it'),
    (b"SQLite format 3\x00", "an SQLite database", f"export its tables, or {_FILES_ADVICE}"),
    (b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1", "a legacy Excel or Word document", _WORKBOOK_ADVICE),
    (b"\x89PNG\r\n\x1a\n", "an image", _FILES_ADVICE),
    (b"\xff\xd8\xff", "an image", _FILES_ADVICE),
    (b"\x7fELF", "a program", _FILES_ADVICE),
)
_SPREADSHEET_MEMBER = re.compile(rb"\[Content_Types\]\.xml|_rels/|docProps/|xl/|mimetypeapplication/vnd\.oasis")
_FIRST_MEMBER_OFFSET = 30  # Where a ZIP archive has the name of its first file.
_TEXT = re.compile(rb"[\t\n\r -~]{2}[\t\n\r -\xff]*+")  # Matches most text, and no other format except bzip2.
_WARC = re.compile(rb"WARC/[01]\.[0-9]+\r?\n")
_WIDE_TEXT = re.compile(rb"\0?(?:[^\0]\0){4,}[^\0]?")  # It is valid UTF-8, so decoding would not refuse it.
# Text can also start with these magic numbers, so they count only if the first bytes include a NUL.
_AMBIGUOUS_MAGIC = ((b"ORC", "an ORC file", 'input_format = "orc" reads it'), (b"%PDF-", "a PDF", _FILES_ADVICE))


class DetectedContent(msgspec.Struct, frozen=True):
    compression: str = ""  # "" if the file is not compressed.
    bom_bytes: int = 0  # The length of the byte order mark.
    encoding: str = ""  # From the byte order mark or the user's setting; "" means UTF-8.
    other_format: str = ""  # If the file is not readable as text: a description of its format, with advice.

    @property
    def is_splittable(self) -> bool:
        return not self.compression and is_splittable(self.encoding or "utf-8")


_PLAIN_TEXT = DetectedContent()


def detect_content(head: bytes, url: str, *, encoding: str = "") -> DetectedContent:
    """Detect a file's format from its first HEAD_BYTES. `encoding` is the user's setting, or ""."""
    if is_zip(url):
        return DetectedContent("zip")
    is_plain_text = _TEXT.fullmatch(head) and not head.startswith((b"BZh", b"WARC"))
    if is_plain_text and not encoding and not compression_of(url):
        return _PLAIN_TEXT
    codec = detect_compression(head, url)
    if codec:
        return DetectedContent(codec)
    return detect_uncompressed(head, encoding=encoding)


def is_zip(url: str) -> bool:
    """Return True for a ZIP archive. This checks the name, because spreadsheets have the same magic number."""
    return url.lower().endswith(".zip")


def detect_uncompressed(head: bytes, *, encoding: str = "") -> DetectedContent:
    """Detect the format of uncompressed data. A byte order mark overrides `encoding`."""
    if head.startswith(b"PK\x03\x04") and _SPREADSHEET_MEMBER.match(head, _FIRST_MEMBER_OFFSET):
        return DetectedContent(other_format=f"a spreadsheet or an office document: {_WORKBOOK_ADVICE}")
    for magic, description, advice in _BINARY_MAGIC:
        if head.startswith(magic):
            return DetectedContent(other_format=f"{description}: {advice}")
    if head[257:262] == b"ustar":
        return DetectedContent(other_format=f"a tar archive: {UNPACK_ADVICE}")

    for mark, name in _BYTE_ORDER_MARKS:
        if head.startswith(mark):
            return DetectedContent(bom_bytes=len(mark), encoding=name)

    if not encoding and _WARC.match(head):
        return DetectedContent(
            other_format='a WARC file: use input_format = "warc", or set input.encoding = utf-8 to read it as lines'
        )
    if not encoding and b"\x00" in head:
        for magic, description, advice in _AMBIGUOUS_MAGIC:
            if head.startswith(magic):
                return DetectedContent(other_format=f"{description}: {advice}")
        if _WIDE_TEXT.fullmatch(head[:64]):
            return DetectedContent(other_format=f"text with many zero bytes: {encoding_advice('utf-16-le')}")
    return DetectedContent(encoding=encoding)


def detect_compression(head: bytes, url: str) -> str:
    """Detect compression by magic number, falling back to the extension. A wrong extension fails at read time."""
    for magic, kind in _COMPRESSION_MAGIC:
        if head.startswith(magic):
            return kind

    # The latter is an empty stream.
    if head[:3] == b"BZh" and head[4:10] in (b"1AY&SY", b"\x17rE8P\x90"):
        return "bz2"
    codec_by_extension = compression_of(url)
    if codec_by_extension == "lz4":
        return "lz4_hadoop"
    return codec_by_extension


def decompress_head(head: bytes, url: str) -> bytes:
    """Return the first bytes of a file's content. Only gzip is decompressed here; for other codecs, return b""."""
    codec = detect_compression(head, url)
    if not codec:
        return head
    if codec != "gzip":
        return b""
    try:
        return zlib.decompressobj(16 + zlib.MAX_WBITS).decompress(head, HEAD_BYTES)
    except zlib.error:
        # The reader will report the corruption.
        return b""


def require_magic(head: bytes, magic: bytes | tuple[bytes, ...], *, what: str) -> None:
    """Raise ValueError unless a file starts with a magic number. The message names the file's format if it is known."""
    if head.startswith(magic):
        return
    detected_format = detect_uncompressed(decompress_head(head, "")).other_format
    may_contain_expected_format = not detected_format or detected_format.startswith(what)
    if may_contain_expected_format and detect_compression(head, ""):
        raise ValueError("compressed: unpack it")
    raise ValueError(detected_format or f"not {what}")


def encoding_advice(example: str = "cp1252") -> str:
    return f"name its encoding, as in encoding={example!r}, or with the setting input.encoding"


@lru_cache(maxsize=64)
def is_splittable(encoding: str) -> bool:
    """Return True if text in this encoding can be split at any 0x0a byte and each part decoded independently."""
    name = codecs.lookup(encoding).name
    if name == "utf-8":
        return True
    if name.startswith(("iso2022", "hz", "utf-7", "unicode_escape", "raw_unicode_escape", "punycode")):
        return False
    decoded_pairs = (bytes([byte, 10]).decode(name, "replace") for byte in range(256))
    return all(text.endswith("\n") for text in decoded_pairs)


def check_encoding(keyword: str, encoding: str) -> None:
    """Raise SpecError for an unknown encoding. "" is allowed."""
    if not encoding:
        return
    try:
        is_text_encoding = codecs.lookup(encoding)._is_text_encoding
    except LookupError:
        is_text_encoding = False
    if not is_text_encoding:
        raise SpecError(f"{keyword} must name a Python text encoding such as latin-1 or cp1252, not {encoding!r}")


# How much text to decompress. Arrow's read-ahead would distort a smaller sample.
_ZSTD_SAMPLE_BYTES = 16 << 20

# Slightly less than a bzip2 block, which is decompressed only when it is complete.
_SAMPLE_TEXT_BYTES = 800_000

_SAMPLE_STEP_BYTES = 1 << 12

# Bounds the memory for very repetitive text, but holds any whole bzip2 block.
_SAMPLE_STEP_TEXT_BYTES = 48 << 20


def _estimate_zstd_bytes(file: BinaryIO, size: int) -> int:
    stream = compression.DecompressedFile(file, "", "zstd")
    text_bytes = 0
    try:
        while text_bytes < _ZSTD_SAMPLE_BYTES and (data := stream.read(1 << 16)):
            text_bytes += len(data)
    except compression.BadCompression:
        return 0
    return size * text_bytes // max(1, file.tell())


def estimate_text_bytes(file: BinaryIO, size: int, codec: str) -> int:
    """Estimate the decompressed size of a gzip, bz2, xz or zstd file from its start, or return 0 if that is corrupt.

    This runs in the submitter, so it avoids importing pyarrow except for zstd. Raises OSError.
    """
    if codec == "zstd":
        return _estimate_zstd_bytes(file, size)

    gzip = partial(zlib.decompressobj, 16 + zlib.MAX_WBITS)
    new_decompressor: Any = {"gzip": gzip, "bz2": bz2.BZ2Decompressor, "xz": lzma.LZMADecompressor}[codec]
    stream = new_decompressor()

    members = 1
    compressed_bytes = 0
    text_bytes = 0
    while text_bytes < _SAMPLE_TEXT_BYTES and (data := read_exactly(file, _SAMPLE_STEP_BYTES)):
        compressed_bytes += len(data)
        while data:
            if stream.eof:
                stream = new_decompressor()
                members += 1
            try:
                text_bytes += len(stream.decompress(data, _SAMPLE_STEP_TEXT_BYTES))
            except OSError, zlib.error, lzma.LZMAError:
                return 0
            data = stream.unused_data.lstrip(b"\0\r\n")

    estimate = size * text_bytes // max(1, compressed_bytes)
    if codec != "gzip" or members > 1:
        return estimate

    # A gzip member ends with its decompressed size modulo 2**32. If that is far below the estimate, the file probably
    # has several members.
    file.seek(size - 4)
    trailer_size = int.from_bytes(read_exactly(file, 4), "little")
    overflows = round((estimate - trailer_size) / (1 << 32))
    trailer_size += max(0, overflows) << 32
    if trailer_size > 0.6 * estimate:
        return trailer_size
    return estimate


# Stands for an unknown size. It exceeds every real offset.
UNBOUNDED_SIZE = 1 << 62

_BLOCK_BYTES = 1 << 20
_SURROGATE_LINE = re.compile("[\ud800-\udfff][^\n]*")


class TextFile(msgspec.Struct, frozen=True):
    file: BinaryIO
    head: bytes = b""  # Text that was already read; `file` is positioned after it.
    encoding: str = "utf-8"
    start_offset: int = 0  # File offset of the text, after any byte order mark.
    is_splittable: bool = True
    other_format: str = ""  # If the file is not readable as text: a description of its format, with advice.
    is_transcoded: bool = False  # `file` yields UTF-8 with lone surrogates, regardless of the original encoding.

    def decode_losslessly(self, data: bytes) -> tuple[str, int]:
        """Decode complete lines, mapping undecodable bytes to lone surrogates. Also count the affected lines."""
        text = data.decode(self.encoding, "surrogatepass" if self.is_transcoded else "surrogateescape")
        return text, 0 if text.isascii() else len(_SURROGATE_LINE.findall(text))


def open_text(
    file: BinaryIO, url: str, *, encoding: str = "", errors: str = "replace", head_bytes: int = HEAD_BYTES
) -> TextFile:
    """Open a text file. `encoding` is the user's setting ("" means UTF-8); a byte order mark overrides it.

    Reads `head_bytes` up front to detect the format. That must be at least HEAD_BYTES, or the size of a smaller file.
    `errors` applies if the text must be transcoded. Raises BadCompression, and then also BadInput.
    """
    head = read_exactly(file, head_bytes)
    content = detect_content(head[:HEAD_BYTES], url, encoding=encoding)
    is_compressed = bool(content.compression)
    if is_compressed:
        file.seek(0)
        file = cast(BinaryIO, compression.DecompressedFile(file, url, content.compression))
        head = read_exactly(file, HEAD_BYTES)
        content = detect_uncompressed(head, encoding=encoding)
    if content.other_format:
        return TextFile(file, other_format=content.other_format)
    head = head[content.bom_bytes :]
    encoding = "utf-8"
    if content.encoding:
        encoding = codecs.lookup(content.encoding).name.replace("utf-8-sig", "utf-8")
    if encoding == "utf-8" or is_splittable(encoding):
        return TextFile(file, head, encoding, start_offset=content.bom_bytes, is_splittable=not is_compressed)
    utf8_file = cast(BinaryIO, BlockStream(_transcode_blocks(head, file, url, encoding=encoding, errors=errors)))
    head = read_exactly(utf8_file, HEAD_BYTES)
    return TextFile(utf8_file, head, start_offset=content.bom_bytes, is_splittable=False, is_transcoded=True)


def _transcode_blocks(head: bytes, file: BinaryIO, url: str, *, encoding: str, errors: str) -> Iterator[bytes]:
    """Transcode `head`, then `file`, to UTF-8. Undecodable bytes become lone surrogates, unless they are replaced."""
    if errors != "replace":
        errors = "surrogatepass" if encoding.startswith(("utf-16", "utf-32")) else "surrogateescape"
    blocks = chain([head], iter(partial(read_exactly, file, _BLOCK_BYTES), b""))
    try:
        for text in codecs.iterdecode(blocks, encoding, errors):
            yield text.encode("utf-8", "surrogatepass")
    except UnicodeError as error:
        raise BadInput(
            f"{shown_url(url)} is not {encoding} ({error}): {encoding_advice()}", url=url, offset=0
        ) from None


def escape_surrogates(text: str) -> str:
    """Escape the lone surrogates of file names and undecodable lines as \\udNNN, because messages are UTF-8."""
    return text.encode("utf-8", "backslashreplace").decode()
