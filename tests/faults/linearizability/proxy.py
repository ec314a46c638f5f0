"""A TCP proxy in front of every master, for injecting network partitions.

The proxy identifies the caller from the handshake, so each direction of each link can be cut separately. A cut link
silently holds back its data and delivers it after healing.
"""

import asyncio
from collections.abc import Callable, Mapping
from functools import partial

import msgspec

from jobrunner.protocol.rpc.channel import Hello, OpeningFrame
from tests.support.fakes.loop_thread import LoopThread

OTHERS = -1  # Clients and workers, as a source.

Flow = tuple[int, int]  # (source, destination), each a master id or OTHERS.


class Network:
    """The proxied network. `members` maps each master's UUID to its id."""

    def __init__(self, members: dict[str, int]) -> None:
        self.cut_flows: set[Flow] = set()
        self._delays_s: dict[Flow | None, float] = {}
        self._members = members
        self._loop = LoopThread("proxy")
        self._healed = asyncio.Event()  # Replaced on every heal.
        self._links: set[_Link] = set()

    def listen(self, master_id: int, target: tuple[str, int]) -> str:
        """Proxy master `master_id`, which listens on `target`, and return the proxy address."""
        return self._loop.run(self._listen(master_id, target))

    def know(self, member: str, master_id: int) -> None:
        """Map a new member UUID to master `master_id`."""
        self._members[member] = master_id

    def cut(self, *flows: Flow) -> None:
        self._loop.call(lambda: self.cut_flows.update(flows))

    def delay(self, seconds: float, *flows: Flow) -> None:
        """Deliver the data of these flows late from now on, without limiting their throughput."""
        self._loop.call(lambda: self._delays_s.update(dict.fromkeys(flows, seconds)))

    def heal(self, *, drop: bool = False) -> None:
        """Heal all links. With `drop`, abort the connections that were cut, as a long partition would."""

        def heal() -> None:
            for link in list(self._links):
                if drop and {link.there, link.back} & self.cut_flows:
                    link.abort()
            self.cut_flows.clear()
            self._healed.set()
            self._healed = asyncio.Event()

        self._loop.call(heal)

    def close(self) -> None:
        self._loop.close()

    async def _listen(self, master_id: int, target: tuple[str, int]) -> str:
        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            try:
                there_reader, there_writer = await asyncio.open_connection(*target)
            except OSError:
                writer.transport.abort()
                return
            link = _Link(master_id, writer, there_writer)
            self._links.add(link)
            await asyncio.gather(
                self._pump(link, reader, there_writer, is_back=False),
                self._pump(link, there_reader, writer, is_back=True),
            )
            self._links.discard(link)

        server = await asyncio.start_server(serve, target[0], 0)
        host, port = server.sockets[0].getsockname()[:2]
        return f"{host}:{port}"

    async def _pump(
        self, link: "_Link", reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, is_back: bool
    ) -> None:
        try:
            while data := await reader.read(65_536):
                if not is_back:
                    link.learn(data, self._members)
                await self._pass(link, is_back)
                self._deliver(link, is_back, partial(writer.write, data))
                await writer.drain()
        except OSError:
            pass
        finally:
            # A cut also holds back the EOF.
            await self._pass(link, is_back)
            self._deliver(link, is_back, writer.close)

    def _deliver(self, link: "_Link", is_back: bool, action: Callable[[], None]) -> None:
        if delay_s := self._delays_s.get(link.back if is_back else link.there):
            asyncio.get_running_loop().call_later(delay_s, action)
        else:
            action()

    async def _pass(self, link: "_Link", is_back: bool) -> None:
        while (link.back if is_back else link.there) in self.cut_flows:
            await self._healed.wait()


class _Link:
    """One connection to master `master_id`. It cannot be cut until the caller is identified."""

    def __init__(self, master_id: int, *writers: asyncio.StreamWriter) -> None:
        self.source: int | None = None
        self._slot = master_id
        self._writers = writers
        self._start = bytearray()

    @property
    def there(self) -> Flow | None:
        return (self.source, self._slot) if self.source is not None else None

    @property
    def back(self) -> Flow | None:
        return (self._slot, self.source) if self.source is not None else None

    def abort(self) -> None:
        for writer in self._writers:
            writer.transport.abort()

    def learn(self, data: bytes, members: Mapping[str, int]) -> None:
        """Identify the caller from the first two frames."""
        if self.source is not None:
            return
        self._start += data
        if self._start[0] != 0:  # HTTP.
            self.source = OTHERS
            return
        opening, rest = _split_frame(bytes(self._start))
        if opening and msgspec.msgpack.decode(opening, type=OpeningFrame).path:
            self.source = OTHERS
            return
        frame, _ = _split_frame(rest)
        if not frame:
            return
        hello = msgspec.msgpack.decode(frame, type=Hello)
        self.source = members.get(hello.identity, OTHERS)


def _split_frame(data: bytes) -> tuple[bytes, bytes]:
    """Return the first frame and the bytes after it. Both are empty if the frame is incomplete."""
    end = 4 + int.from_bytes(data[:4])
    if len(data) < end:
        return b"", b""
    return data[4:end], data[end:]
