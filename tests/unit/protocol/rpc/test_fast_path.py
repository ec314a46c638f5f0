"""Tests for the fast path, which handles requests without creating a task."""

import asyncio

import msgspec

from jobrunner.protocol.rpc.connection import Connection, Respond
from jobrunner.support.errors import NotLeader, OutcomeUnknown, SpecError
from tests.support.fakes.rpc import EchoRequest, EchoResponse, Recorder, dial, outcome, run, serving, until


class Taker:
    """A fast path that accepts requests starting with "later" and responds on demand."""

    def __init__(self) -> None:
        self.taken: list[tuple[str, Respond]] = []

    def begin(self, peer: Connection, message: msgspec.Struct, respond: Respond) -> bool:
        assert isinstance(message, EchoRequest)
        if not message.text.startswith("later"):
            return False
        self.taken.append((message.text, respond))
        return True

    def answer_all(self) -> None:
        for text, respond in self.taken:
            respond(EchoResponse(text.upper()))
        self.taken.clear()


def test_deferred_responses_share_one_frame() -> None:
    """One frame per response would cost a system call and a client wake-up for each write in a group commit."""

    async def main() -> None:
        handler, taker = Recorder(), Taker()
        async with serving(handler, fast_path=taker.begin) as server:
            connection = await dial(server.address)
            calls = [asyncio.ensure_future(connection.call(EchoRequest(f"later{n}"), 10)) for n in range(50)]
            await until(lambda: len(taker.taken) == 50)
            assert (await connection.call(EchoRequest("now"), 10)).text == "NOW"  # type: ignore[attr-defined]
            assert handler.asked == ["now"]
            frames = connection.frames_received
            taker.answer_all()
            assert [(await call).text for call in calls] == [f"LATER{n}" for n in range(50)]  # type: ignore[attr-defined]
            assert connection.frames_received == frames + 1
            await connection.close()

    run(main)


def test_outbox_flush_sends_responses_immediately() -> None:
    """Otherwise they would wait for the rest of the loop iteration."""

    async def main() -> None:
        taker = Taker()
        async with serving(Recorder(), fast_path=taker.begin) as server:
            connection = await dial(server.address)
            calls = []
            for text in ("later1", "later2"):
                calls.append(asyncio.ensure_future(connection.call(EchoRequest(text), 10)))
                await until(lambda: len(taker.taken) == len(calls))
            frames, asked = connection.frames_received, list(taker.taken)
            for text, respond in asked:
                respond(EchoResponse(text.upper()))
                assert len(server.outbox.waiting) == 1
                server.outbox.flush()
                assert len(server.outbox.waiting) == 0
            assert [(await call).text for call in calls] == ["LATER1", "LATER2"]  # type: ignore[attr-defined]
            assert connection.frames_received == frames + 2
            await connection.close()

    run(main)


def test_errors_and_oversized_responses_are_reported_to_caller() -> None:
    """A lost error would leave the caller waiting until its deadline, with an unknown outcome."""

    async def main() -> None:
        taker = Taker()
        async with serving(Recorder(), fast_path=taker.begin) as server:
            connection = await dial(server.address)
            refused = asyncio.ensure_future(outcome(connection.call(EchoRequest("later"), 10)))
            large = asyncio.ensure_future(outcome(connection.call(EchoRequest("later"), 10)))
            await until(lambda: len(taker.taken) == 2)
            taker.taken[0][1](NotLeader("not here", leader="there:1"))
            taker.taken[1][1](EchoResponse("large", bytes(100_000)))
            error = await refused
            assert isinstance(error, NotLeader) and error.leader == "there:1"  # type: ignore[attr-defined]
            assert isinstance(await large, SpecError)
            await connection.close()

    run(main)


def test_responses_to_disconnected_or_expired_callers_are_dropped() -> None:
    """The log applies a proposal whether or not its caller is still waiting."""

    async def main() -> None:
        taker = Taker()
        async with serving(Recorder(), fast_path=taker.begin) as server:
            connection = await dial(server.address)
            assert isinstance(await outcome(connection.call(EchoRequest("later"), 0.05)), OutcomeUnknown)
            await until(lambda: len(taker.taken) == 1)
            await until(lambda: not next(iter(server.connections))._channel._requests.by_id)
            taker.answer_all()
            gone = asyncio.ensure_future(outcome(connection.call(EchoRequest("later"), 10)))
            await until(lambda: len(taker.taken) == 1)
            connection.abort()
            assert isinstance(await gone, OutcomeUnknown)
            await until(lambda: not server.connections)
            taker.answer_all()

    run(main)
