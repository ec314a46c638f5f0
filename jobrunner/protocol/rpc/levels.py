"""Messages as a peer of an earlier release can read them. It would refuse a field that it does not know.

A struct lists such fields in its attribute LEVEL_3_FIELDS, with the defaults at which they are not encoded.
Each side of a connection announces its level in the handshake. The leader also keeps the log at the level that all
masters support.
"""

from typing import Any

import msgspec

# The latest feature level (see master/state/commands.py) that has added fields to messages.
MESSAGE_LEVEL = 3


def for_level(value: Any, level: int) -> Any:
    """Return a message, or a part of one, without the fields of higher levels."""
    if level >= MESSAGE_LEVEL:
        return value
    if isinstance(value, list):
        return [for_level(item, level) for item in value]
    if not isinstance(value, msgspec.Struct):
        return value
    fields = {name: for_level(field, level) for name, field in msgspec.structs.asdict(value).items()}
    return msgspec.structs.replace(value, **fields | getattr(value, "LEVEL_3_FIELDS", {}))
