"""Escaping of control characters, so that a job's input or name cannot send commands to a terminal.

Tabs and line breaks are kept. Codes from DEL up may occur raw in JSON, so they get escapes that keep JSON valid.
"""

import re

_CONTROLS = r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]|\r(?!\n)"
_IN_TEXT = re.compile(rf"{_CONTROLS}|[\x80-\x9f]")
_IN_UTF8 = re.compile(rf"{_CONTROLS}|\xc2[\x80-\x9f]".encode())


def escape_controls(text: str) -> str:
    return _IN_TEXT.sub(lambda match: _escape(ord(match[0])), text)


def escape_encoded_controls(data: bytes) -> bytes:
    """Like `escape_controls`, for UTF-8 that need not be valid."""
    return _IN_UTF8.sub(lambda match: _escape(match[0][-1]).encode(), data)


def _escape(code: int) -> str:
    if code < 0x7F:
        return f"\\x{code:02x}"
    return f"\\u{code:04x}"
