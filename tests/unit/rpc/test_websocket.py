"""Frames out of bytes, however they arrive, and bytes out of frames: RFC 6455 without aiohttp's parser."""

import asyncio
import random
from types import SimpleNamespace
from typing import Any

import pytest

from jobrunner.errors import Unavailable
from jobrunner.rpc.websocket import WebSocketStream

MAX = 70_000
SIZES = (0, 1, 125, 126, 65_535, 65_536, MAX)


class Pipe:
    """A transport whose bytes are looked at, and the part of aiohttp's WebSocket that is used."""

    def __init__(self, *, dials: bool = False) -> None:
        self.sent = b""
        self.closing = False
        self.got: list[bytes] = []
        self.ends: list[str] = []
        wire = SimpleNamespace(_writer=SimpleNamespace(protocol=SimpleNamespace(_paused=False), transport=self))
        self.frames = WebSocketStream(wire, dials=dials, frame_bytes_max=MAX)

    def is_closing(self) -> bool:
        return self.closing

    def get_extra_info(self, name: str) -> str:
        return name

    def write(self, data: bytes) -> None:
        self.sent += data

    def writelines(self, pieces: Any) -> None:
        self.sent += b"".join(pieces)

    def listen(self) -> None:
        self.frames.listen(self.got.append, self.ends.append)


def masked(payload: bytes, key: bytes) -> bytes:
    body = bytes(byte ^ key[place % 4] for place, byte in enumerate(payload))
    return bytes((0x82, 0x80 | len(payload))) + key + body


@pytest.mark.parametrize("dials", [False, True])
def test_what_one_end_writes_the_other_reads_in_pieces_of_any_size(dials: bool) -> None:
    """A length of two or eight bytes, or a header cut by the end of a packet, would desynchronize the link for good."""
    rng = random.Random(1)
    one, other = Pipe(dials=dials), Pipe(dials=not dials)
    payloads = [rng.randbytes(size) for size in SIZES]
    for payload in payloads:
        one.frames.write(payload)
    other.listen()
    place = 0
    while place < len(one.sent):
        size = rng.choice((1, 2, 3, 10, 1_000, 100_000))
        assert other.frames.feed_data(one.sent[place : place + size]) == (False, b"")
        place += size
    assert other.got == payloads and other.ends == []


def test_a_mask_is_taken_off() -> None:
    """A caller of another version, or another program, masks what it sends, as the RFC asks."""
    pipe = Pipe()
    pipe.listen()
    pipe.frames.feed_data(masked(b"hello", b"\1\2\3\4") + masked(b"", b"\5\6\7\x08") + masked(b"x" * 101, b"abcd"))
    assert pipe.got == [b"hello", b"", b"x" * 101]


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"\x88\x00", "closed by the peer"),
        (b"\x89\x00", "kind 0x89"),
        (b"\x81\x01x", "kind 0x81"),
        (b"\x02\x01x", "kind 0x02"),
        (b"\xc2\x01x", "kind 0xc2"),
        (b"\x82\x7f" + (MAX + 1).to_bytes(8, "big"), "limits.frame_bytes_max"),
        (b"\x82\x7f" + b"\xff" * 8, "limits.frame_bytes_max"),
    ],
)  # fmt: skip
def test_anything_but_a_whole_binary_frame_of_a_fair_size_is_the_end(data: bytes, reason: str) -> None:
    """By its header: who announces a gigabyte must not be waited for, and nothing after it may be believed."""
    pipe = Pipe()
    pipe.listen()
    pipe.frames.feed_data(b"\x82\x01a" + data + b"\x82\x01b")
    pipe.frames.feed_eof()
    assert pipe.got == [b"a"]
    assert len(pipe.ends) == 1 and reason in pipe.ends[0]


def test_what_came_before_anybody_listened_is_kept_in_order() -> None:
    """A master pushes right after its welcome, in the same packet."""
    pipe = Pipe()
    pipe.frames.feed_data(b"\x82\x01a\x82\x01b\x82\x01c")

    async def main() -> None:
        assert await pipe.frames.first() == b"a"
        pipe.frames.feed_eof()
        pipe.listen()
        assert pipe.got == [b"b", b"c"] and pipe.ends == ["closed by the peer"]
        with pytest.raises(Unavailable):
            await pipe.frames.first()

    asyncio.run(main())


def test_the_first_frame_is_waited_for_until_the_end() -> None:
    """A dialler whose server dies in the handshake must not wait for its time-out."""

    async def main() -> None:
        heard, lost = Pipe(), Pipe()
        first = [asyncio.ensure_future(pipe.frames.first()) for pipe in (heard, lost)]
        await asyncio.sleep(0)
        heard.frames.feed_data(b"\x82\x01a")
        lost.frames.feed_eof()
        assert await first[0] == b"a"
        with pytest.raises(Unavailable):
            await first[1]

    asyncio.run(main())


def test_nothing_is_written_to_a_transport_that_closes() -> None:
    """uvloop would only log it, time after time."""
    pipe = Pipe()
    pipe.closing = True
    with pytest.raises(ConnectionResetError):
        pipe.frames.write(b"x")
