"""Tests for connections over real sockets: calls, pushes, slow readers and dead peers."""

import asyncio
import select
import time
from typing import Any

import msgspec
import pytest

from jobrunner.protocol.rpc.channel import PROTOCOL, Hello
from jobrunner.protocol.rpc.connection import Connection
from jobrunner.protocol.rpc.wire import Wire
from jobrunner.support.errors import ClusterUnavailable, NotLeader, OutcomeUnknown, RequestRefused, SpecError
from tests.support.fakes.rpc import (
    CLUSTER,
    SETTINGS,
    EchoRequest,
    EchoResponse,
    Recorder,
    dial,
    outcome,
    raw_wire,
    run,
    serving,
    until,
)

LOOPS = pytest.mark.parametrize("loop", ["asyncio", "uvloop"])


def texts(replies: list[Any]) -> list[str]:
    return [reply.text for reply in replies]


@LOOPS
def test_requests_on_one_connection_run_concurrently(loop: str) -> None:
    """Otherwise a long poll would block all other calls from the same client."""

    async def main() -> None:
        handler = Recorder()
        async with serving(handler) as server:
            connection = await dial(server.address)
            waiting = asyncio.ensure_future(connection.call(EchoRequest("wait"), 10))
            replies = await asyncio.gather(*(connection.call(EchoRequest(f"a{n}"), 10) for n in range(50)))
            assert texts(replies) == [f"A{n}" for n in range(50)] and not waiting.done()
            handler.gate.set()
            assert (await waiting).text == "WAIT"  # type: ignore[attr-defined]
            await connection.close()

    run(main, loop=loop)


@LOOPS
def test_pushes_arrive_in_order_in_both_directions(loop: str) -> None:
    """Raft and worker instructions rely on ordering, so a direct write must not overtake queued frames."""

    async def main() -> None:
        handler, got = Recorder(), list[msgspec.Struct]()
        async with serving(handler) as server:
            connection = await dial(server.address, on_push=lambda peer, message: got.append(message))
            for number in range(300):
                assert connection.push(EchoRequest(str(number), bytes(number * 7)))
                if number % 50 == 49:
                    await asyncio.sleep(0)
            await until(lambda: len(handler.pushed) == 300)
            assert [message.text for _, message in handler.pushed] == [str(n) for n in range(300)]  # type: ignore[attr-defined]
            for number in range(300):
                assert handler.opened[0].push(msgspec.msgpack.encode(EchoRequest(str(number), bytes(number))))
            await until(lambda: len(got) == 300)
            assert got == [EchoRequest(str(n), bytes(n)) for n in range(300)]
            await connection.close()

    run(main, loop=loop)


def test_timed_out_call_is_unknown_and_cancelled_on_server() -> None:
    """The call may have been executed, and the server must not leak its task."""

    async def main() -> None:
        handler = Recorder()
        async with serving(handler) as server:
            connection = await dial(server.address)
            error = await outcome(connection.call(EchoRequest("wait"), 0.05))
            assert type(error) is OutcomeUnknown and "in time" in str(error)
            await until(lambda: handler.cancelled == ["wait"])
            assert (await connection.call(EchoRequest("next"), 5)).text == "NEXT"  # type: ignore[attr-defined]
            await connection.close()

    run(main)


def test_disconnect_makes_sent_calls_unknown_and_others_unavailable() -> None:
    """An unsent call is always safe to retry; a sent call only with the same id."""

    async def main() -> None:
        handler = Recorder()
        async with serving(handler) as server:
            connection = await dial(server.address)
            sent = asyncio.ensure_future(outcome(connection.call(EchoRequest("wait"), 10)))
            await until(lambda: handler.asked == ["wait"])
            unsent = asyncio.ensure_future(outcome(connection.call(EchoRequest("never sent"), 10)))
            queued = asyncio.ensure_future(outcome(connection.call(EchoRequest("queued", bytes(60_000)), 10)))
            # The small call is sent; the large one waits for the writer.
            await asyncio.sleep(0)
            connection.abort()
            assert type(await sent) is OutcomeUnknown
            assert type(await queued) is ClusterUnavailable
            assert type(await unsent) is OutcomeUnknown
            assert type(await outcome(connection.call(EchoRequest("late"), 10))) is ClusterUnavailable
            assert not connection.push(EchoRequest("late"))
            await until(lambda: handler.cancelled == ["wait"] and handler.closed == handler.opened)
            assert "late" not in handler.asked

    run(main)


def test_handler_errors_propagate_to_caller() -> None:
    """A bug in a handler is logged and fails that one request with ClusterUnavailable. The connection stays open."""

    async def main() -> None:
        class Refusing(Recorder):
            async def on_request(self, peer: Connection, message: msgspec.Struct) -> msgspec.Struct:
                if message == EchoRequest("who leads?"):
                    raise NotLeader("not me", leader="127.0.0.1:9")
                return await super().on_request(peer, message)

        async with serving(Refusing()) as server:
            connection = await dial(server.address)
            error = await outcome(connection.call(EchoRequest("who leads?"), 5))
            assert type(error) is NotLeader and error.leader == "127.0.0.1:9"
            error = await outcome(connection.call(EchoRequest("bug"), 5))
            assert type(error) is ClusterUnavailable and "ZeroDivision" not in str(error)
            error = await outcome(connection.call(EchoRequest("large"), 5))
            assert type(error) is SpecError and "does not fit a frame" in str(error)
            assert (await connection.call(EchoRequest("fine"), 5)).text == "FINE"  # type: ignore[attr-defined]
            await connection.close()

    run(main)


def test_oversized_message_fails_only_its_own_call() -> None:
    """The sender must check the size, because the receiver can only drop the connection."""

    async def main() -> None:
        async with serving(Recorder()) as server:
            connection = await dial(server.address)
            assert type(await outcome(connection.call(EchoRequest("x", bytes(70_000)), 5))) is SpecError
            with pytest.raises(SpecError):
                connection.push(EchoRequest("x", bytes(70_000)))
            assert len((await connection.call(EchoRequest("x", bytes(65_000)), 5)).data) == 65_000  # type: ignore[attr-defined]
            await connection.close()

    run(main)


def test_cancelled_call_leaves_connection_usable() -> None:
    """The orphaned reply must be dropped rather than delivered to the next caller."""

    async def main() -> None:
        handler = Recorder()
        async with serving(handler) as server:
            connection = await dial(server.address)
            waiting = asyncio.ensure_future(connection.call(EchoRequest("wait"), 10))
            await until(lambda: handler.asked == ["wait"])
            waiting.cancel()
            handler.gate.set()
            for number in range(5):
                assert (await connection.call(EchoRequest(f"n{number}"), 5)).text == f"N{number}"  # type: ignore[attr-defined]
            await connection.close()

    run(main)


def test_only_calls_over_limit_are_rejected() -> None:
    """calls_max (64 here) bounds the concurrent requests of one peer."""

    async def main() -> None:
        handler = Recorder()
        async with serving(handler) as server:
            connection = await dial(server.address)
            connection._channel.calls_max = 200
            calls = [asyncio.ensure_future(connection.call(EchoRequest("wait"), 10)) for _ in range(100)]
            await until(lambda: len(handler.asked) == 64 and sum(call.done() for call in calls) == 36)
            assert all(type(call.exception()) is ClusterUnavailable for call in calls if call.done())
            handler.gate.set()
            results = await asyncio.gather(*calls, return_exceptions=True)
            assert sum(isinstance(each, EchoResponse) for each in results) == 64
            await connection.close()

    run(main)


async def deaf_link(address: str) -> Wire:
    """Open a connection that never reads after the handshake. Keep a reference to prevent garbage collection."""
    wire = await raw_wire(address, Hello(PROTOCOL, CLUSTER, "client", "", "deaf"))
    await wire.receive(1_000)
    wire.transport.pause_reading()  # type: ignore[attr-defined]
    return wire


@LOOPS
def test_slow_reader_does_not_delay_other_peers(loop: str) -> None:
    """If sending blocked, one suspended client would stop the master's beacons to all clients."""

    async def main() -> None:
        handler = Recorder()
        async with serving(handler) as server:
            wire = await deaf_link(server.address)
            await until(lambda: handler.opened)
            deaf, other = handler.opened[0], await dial(server.address)

            accepted = 0
            while deaf.push(EchoRequest("x", bytes(50_000))):
                accepted += 1
                if accepted % 20 == 0:
                    assert (await other.call(EchoRequest("quick"), 5)).text == "QUICK"  # type: ignore[attr-defined]
                assert accepted < 2_000, "the queue is unbounded"

            start = time.monotonic()
            for _ in range(200):
                assert not deaf.push(EchoRequest("x", bytes(50_000)))
            assert time.monotonic() - start < 5, "a rejected push must not block"
            assert (await other.call(EchoRequest("quick"), 5)).text == "QUICK"  # type: ignore[attr-defined]
            assert not deaf.closed.is_set()

            deaf.abort()
            await until(lambda: handler.closed == [deaf])
            await other.close()
            wire.close()

    run(main, loop=loop)


def test_queue_stalled_for_session_ttl_aborts_connection() -> None:
    """TCP keeps a connection to a vanished host for 15 minutes. Aborting it allows an earlier reconnect."""

    class Jumping:
        offset = 0.0

        def now(self) -> float:
            return time.monotonic() + self.offset

    async def main() -> None:
        handler, clock = Recorder(), Jumping()
        async with serving(handler, clock=clock) as server:
            wire = await deaf_link(server.address)
            await until(lambda: handler.opened)
            (deaf,) = handler.opened
            async with asyncio.timeout(60):
                while deaf.push(EchoRequest("x", bytes(50_000))):
                    await asyncio.sleep(0)
            assert not deaf.closed.is_set()
            clock.offset = SETTINGS.session.ttl_ms / 1000 + 1
            assert not deaf.push(EchoRequest("x", bytes(50_000)))
            assert deaf.closed.is_set()
            wire.close()

    run(main)


def test_peer_that_never_reads_replies_is_disconnected() -> None:
    """Replies cannot be dropped, so the queue would otherwise grow without bound."""

    async def main() -> None:
        handler = Recorder()
        async with serving(handler) as server:
            wire = await deaf_link(server.address)
            await until(lambda: handler.opened)
            body = msgspec.msgpack.encode(EchoRequest("fill"))
            for number in range(1, 2_000):
                if handler.opened[0].closed.is_set():
                    break
                frame = msgspec.msgpack.encode([[0, number, 60_000, msgspec.Raw(body)]])
                try:
                    wire.send(frame)
                except OSError:
                    break
                await asyncio.sleep(0)
            await until(lambda: handler.closed == handler.opened)
            assert len(handler.asked) < 500
            wire.close()

    run(main)


def test_abort_closes_remote_end_immediately() -> None:
    """A closing handshake would block on a dead peer."""

    async def main() -> None:
        handler = Recorder()
        async with serving(handler) as server:
            connection = await dial(server.address)
            await until(lambda: handler.opened)
            other = await dial(server.address)
            start = time.monotonic()
            connection.abort()
            await until(lambda: handler.closed == handler.opened[:1])
            handler.opened[1].abort()
            await other.closed.wait()
            # A closing handshake with a dead peer takes 10 s.
            assert time.monotonic() - start < 8

    run(main)


@LOOPS
def test_small_message_is_sent_before_push_returns(loop: str) -> None:
    """A master blocks on fsync right after sending, and its followers must write at the same time."""

    async def main() -> None:
        handler = Recorder()
        async with serving(handler) as server:
            connection = await dial(server.address)
            await connection.call(EchoRequest("start"), 5)
            connection.push(EchoRequest("x"))
            assert select.select([handler.opened[0]._transport.get_extra_info("socket").fileno()], [], [], 10)[0]
            await connection.close()

    run(main, loop=loop)


@LOOPS
def test_backpressure_keeps_message_order(loop: str) -> None:
    """Small messages may bypass the writer task, but not the large ones that it still holds."""

    async def main() -> None:
        handler = Recorder()
        async with serving(handler) as server:
            connection = await dial(server.address)
            await connection.call(EchoRequest("start"), 5)
            handler.opened[0]._transport.pause_reading()
            sent = 0
            while connection.push(EchoRequest(str(sent), bytes(sent % 2 * 50_000))):
                sent += 1
                await asyncio.sleep(0)
            handler.opened[0]._transport.resume_reading()
            await until(lambda: len(handler.pushed) == sent)
            assert [message.text for _, message in handler.pushed] == [str(number) for number in range(sent)]
            await connection.close()

    run(main, loop=loop)


def test_close_flushes_queued_messages() -> None:
    """Otherwise a stopping server would lose its last replies, and their calls would fail with OutcomeUnknown."""

    async def main() -> None:
        handler = Recorder()
        async with serving(handler) as server:
            connection = await dial(server.address)
            for number in range(100):
                connection.push(EchoRequest(str(number), bytes(2_000)))
            await connection.close()
            await until(lambda: len(handler.pushed) == 100)

    run(main)


def test_callback_exception_does_not_close_connection() -> None:

    async def main() -> None:
        class Clumsy(Recorder):
            def on_open(self, peer: Connection) -> None:
                raise KeyError("on_open")

            def on_push(self, peer: Connection, message: msgspec.Struct) -> None:
                super().on_push(peer, message)
                raise KeyError("on_push")

        handler = Clumsy()
        async with serving(handler) as server:
            connection = await dial(server.address)
            connection.push(EchoRequest("x"))
            assert (await connection.call(EchoRequest("fine"), 5)).text == "FINE"  # type: ignore[attr-defined]
            assert len(handler.pushed) == 1
            await connection.close()

    run(main)


def test_rejected_push_closes_connection(caplog: pytest.LogCaptureFixture) -> None:
    """Otherwise a peer that violates the protocol would keep filling the log with tracebacks."""

    async def main() -> None:
        class Strict(Recorder):
            def on_push(self, peer: Connection, message: msgspec.Struct) -> None:
                raise RequestRefused("not a word of ours")

        async with serving(Strict()) as server:
            connection = await dial(server.address)
            connection.push(EchoRequest("x"))
            await until(connection.closed.is_set)

    run(main)
    assert [record.exc_info for record in caplog.records if "not a word of ours" in record.message] == [None]


def test_outgoing_connection_rejects_requests() -> None:
    """The master must get an error if the worker or client has no request handler."""

    async def main() -> None:
        handler = Recorder()
        async with serving(handler) as server:
            connection = await dial(server.address)
            await until(lambda: handler.opened)
            error = await outcome(handler.opened[0].call(EchoRequest("serve me"), 5))
            assert "does not accept requests" in str(error) and not connection.closed.is_set()
            await connection.close()

    run(main)


def test_undecodable_reply_closes_connection() -> None:
    """The call fails with OutcomeUnknown."""

    async def main() -> None:
        async with serving(Recorder()) as server:

            def strict(body: bytes) -> msgspec.Struct:
                return msgspec.msgpack.decode(body, type=EchoRequest)

            connection = await dial(server.address, decode=strict)
            assert type(await outcome(connection.call(EchoRequest("x"), 5))) is OutcomeUnknown
            assert connection.closed.is_set()

    run(main)


def test_request_from_newer_client_gets_version_error() -> None:
    """If the connection were closed instead, the client would retry for a minute and then report a network error."""

    async def main() -> None:
        class NewEchoRequest(msgspec.Struct, tag="EchoRequest"):
            text: str
            invented_later: int

        async with serving(Recorder()) as server:
            connection = await dial(server.address)
            error = await outcome(connection.call(NewEchoRequest("x", 1), 5))
            assert isinstance(error, RequestRefused)
            assert "invented_later" in str(error) and "another version" in str(error)
            assert (await connection.call(EchoRequest("fine"), 5)).text == "FINE"  # type: ignore[attr-defined]
            await connection.close()

    run(main)


def test_immediately_closed_connection_leaks_no_task() -> None:
    async def main() -> None:
        async with serving(Recorder()) as server:
            before = asyncio.all_tasks()
            connection = await dial(server.address)
            await connection.close()
            await until(lambda: asyncio.all_tasks() <= before)

    run(main)
