"""No command carries a secret or a terminal control into the log."""

import typing

import msgspec
import pytest

from jobrunner.master.service.sanitizing import sanitized
from jobrunner.master.state.commands import AnyCommand, Command

FREE_TEXT = {"reason", "problem", "detail", "message", "cause"}
WITH_TEXT = [
    kind
    for kind in typing.get_args(AnyCommand)
    if any(field.name in FREE_TEXT and field.type is str for field in msgspec.structs.fields(kind))
]


@pytest.mark.parametrize("kind", WITH_TEXT)
def test_free_text_of_every_command_is_sanitized(kind: type[Command]) -> None:
    """A new command with such a field fails here until `sanitized` knows it."""
    fields = msgspec.structs.fields(kind)
    values = {
        one.name: "\x1b[7m password=hunter2" if one.name in FREE_TEXT and one.type is str else 0 for one in fields
    }
    assert b"\\x1b[7m password=***" in msgspec.msgpack.encode(sanitized(kind(**values)))  # type: ignore[arg-type]
