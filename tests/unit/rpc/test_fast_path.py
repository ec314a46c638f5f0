"""Requests that a server takes without a task: answered whenever it likes, together, and to nobody who has gone."""

import asyncio

import msgspec

from jobrunner.errors import NotLeader, SpecError, Unknown
from jobrunner.rpc.connection import Answer, Connection
from tests.support.rpc_fakes import Answer as Reply
from tests.support.rpc_fakes import Ask, Recorder, dial, outcome, run, serving, until


class Taker:
    """Takes what begins with "later", and answers it when told."""

    def __init__(self) -> None:
        self.taken: list[tuple[str, Answer]] = []

    def begin(self, peer: Connection, message: msgspec.Struct, answer: Answer) -> bool:
        assert isinstance(message, Ask)
        if not message.text.startswith("later"):
            return False
        self.taken.append((message.text, answer))
        return True

    def answer_all(self) -> None:
        for text, answer in self.taken:
            answer(Reply(text.upper()))
        self.taken.clear()


def test_what_is_taken_is_answered_later_and_in_one_frame() -> None:
    """A frame an answer would wake the client, and be a system call, for each of the many that one sync carries."""

    async def main() -> None:
        handler, taker = Recorder(), Taker()
        async with serving(handler, fast_path=taker.begin) as server:
            connection = await dial(server.address)
            calls = [asyncio.ensure_future(connection.call(Ask(f"later{n}"), 10)) for n in range(50)]
            await until(lambda: len(taker.taken) == 50)
            assert (await connection.call(Ask("now"), 10)).text == "NOW"  # type: ignore[attr-defined]
            assert handler.asked == ["now"]
            frames = connection.frames_received
            taker.answer_all()
            assert [(await call).text for call in calls] == [f"LATER{n}" for n in range(50)]  # type: ignore[attr-defined]
            assert connection.frames_received == frames + 1
            await connection.close()

    run(main)


def test_who_knows_that_no_more_answers_come_lets_them_leave() -> None:
    """They would wait for whatever else the loop reads before its next turn."""

    async def main() -> None:
        taker = Taker()
        async with serving(Recorder(), fast_path=taker.begin) as server:
            connection = await dial(server.address)
            calls = []
            for text in ("later1", "later2"):
                calls.append(asyncio.ensure_future(connection.call(Ask(text), 10)))
                await until(lambda: len(taker.taken) == len(calls))
            frames, asked = connection.frames_received, list(taker.taken)
            for text, answer in asked:
                answer(Reply(text.upper()))
                assert server.outbox.waiting == 1
                server.outbox.flush()
                assert server.outbox.waiting == 0
            assert [(await call).text for call in calls] == ["LATER1", "LATER2"]  # type: ignore[attr-defined]
            assert connection.frames_received == frames + 2
            await connection.close()

    run(main)


def test_errors_and_answers_too_long_reach_the_caller() -> None:
    """An error that is lost leaves the caller waiting until its deadline, and then in doubt."""

    async def main() -> None:
        taker = Taker()
        async with serving(Recorder(), fast_path=taker.begin) as server:
            connection = await dial(server.address)
            refused = asyncio.ensure_future(outcome(connection.call(Ask("later"), 10)))
            large = asyncio.ensure_future(outcome(connection.call(Ask("later"), 10)))
            await until(lambda: len(taker.taken) == 2)
            taker.taken[0][1](NotLeader("not here", leader="there:1"))
            taker.taken[1][1](Reply("large", bytes(100_000)))
            error = await refused
            assert isinstance(error, NotLeader) and error.leader == "there:1"  # type: ignore[attr-defined]
            assert isinstance(await large, SpecError)
            await connection.close()

    run(main)


def test_answers_to_who_has_gone_or_no_longer_waits_are_dropped() -> None:
    """The log applies what it was given whether or not anybody still listens."""

    async def main() -> None:
        taker = Taker()
        async with serving(Recorder(), fast_path=taker.begin) as server:
            connection = await dial(server.address)
            assert isinstance(await outcome(connection.call(Ask("later"), 0.05)), Unknown)
            await until(lambda: len(taker.taken) == 1)
            await until(lambda: not next(iter(server.connections))._channel._requests.by_id)
            taker.answer_all()
            gone = asyncio.ensure_future(outcome(connection.call(Ask("later"), 10)))
            await until(lambda: len(taker.taken) == 1)
            connection.abort()
            assert isinstance(await gone, Unknown)
            await until(lambda: not server.connections)
            taker.answer_all()

    run(main)
