"""Simulated processes and their RPCs to the masters.

An `Actor` is a process with a mailbox that can be paused or killed. A `Caller` models the real RPC client: it tries the
presumed leader, then the other masters in turn, and retries with the same ids until one responds. The network is weaker
than TCP: a request may be duplicated, or arrive long after it timed out.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

import msgspec

from jobrunner.protocol.messages import message_decoder
from jobrunner.support.errors import ClusterUnavailable, JobrunnerError, NotLeader
from tests.simulation.consensus.world import MS

if TYPE_CHECKING:
    from tests.simulation.cluster.world import ControlWorld

Deliver = Callable[[], None]
Reply = Callable[[msgspec.Struct | JobrunnerError], None]

encode = msgspec.msgpack.Encoder().encode
decode = message_decoder().decode


class Actor:
    """A non-master process. `life` distinguishes its incarnations."""

    def __init__(self, world: ControlWorld, name: str) -> None:
        self.world = world
        self.name = name
        self.life = 0
        self.running = False
        self.paused_since: int | None = None
        self.mail: list[Deliver] = []  # Messages received while paused.

    def begin(self) -> None:
        """Start a new process."""
        self.life += 1
        self.running, self.paused_since = True, None
        self.mail.clear()

    def end(self) -> None:
        self.running = False
        self.life += 1

    def pause(self) -> None:
        self.paused_since = self.world.now_us

    def wake(self) -> None:
        self.paused_since = None
        mail, self.mail = self.mail, []
        for deliver in mail:
            deliver()

    def later(self, delay_us: int, event: Deliver) -> None:
        """Schedule `event` for this incarnation. If the process is paused then, it runs on resume."""
        life = self.life

        def run() -> None:
            if not self.running or self.life != life:
                return
            if self.paused_since is not None:
                self.world.at(10 * MS, run)
                return
            event()

        self.world.at(delay_us, run)

    def pushed(self, message: msgspec.Struct) -> None:
        """Handle a push from a master."""


@dataclass(eq=False)
class _Call:
    message: bytes
    then: Callable[[msgspec.Struct], None]
    refused: Callable[[JobrunnerError], None]
    timeout_us: int
    ends_us: int  # No retries after this time.
    tries: int = 0
    over: bool = False


class Caller:
    """The RPC client of one incarnation of an actor."""

    def __init__(self, actor: Actor) -> None:
        self._actor = actor
        self._world = actor.world
        self._turn = 0
        self.leader = ""
        self.epoch = 0

    def leader_is(self, epoch: int, address: str) -> None:
        if epoch >= self.epoch:
            self.epoch, self.leader = epoch, address

    def ask(
        self,
        message: msgspec.Struct,
        then: Callable[[msgspec.Struct], None],
        refused: Callable[[JobrunnerError], None],
        *,
        timeout_us: int = 300 * MS,
        for_us: int = 1 << 60,
    ) -> None:
        """Send a request. `then` gets the reply; `refused` a permanent error, or ClusterUnavailable after `for_us`."""
        self._try(_Call(encode(message), then, refused, timeout_us, self._world.now_us + for_us))

    def _try(self, call: _Call) -> None:
        if call.over:
            return
        if self._world.now_us > call.ends_us:
            call.over = True
            call.refused(ClusterUnavailable("no response in time"))
            return
        call.tries += 1
        number, world, actor = call.tries, self._world, self._actor
        life = actor.life
        master = world.nodes.get(self.leader) or world.masters[self._turn % len(world.masters)]

        def reply(answer: msgspec.Struct | JobrunnerError) -> None:
            sent = answer if isinstance(answer, JobrunnerError) else decode(encode(answer))

            def deliver() -> None:
                if actor.life == life and not call.over and call.tries == number:
                    self._answered(call, sent)

            world.carry(master.name, actor, deliver)

        world.carry(actor.name, master, lambda: master.hear(actor, decode(call.message), reply))
        actor.later(call.timeout_us, lambda: self._late(call, number, master.name))

    def _late(self, call: _Call, number: int, master: str) -> None:
        if call.tries == number and not call.over:
            self._elsewhere(master)
            self._try(call)

    def _elsewhere(self, master: str) -> None:
        self._turn += 1
        if self.leader == master:
            self.leader = ""

    def _answered(self, call: _Call, answer: msgspec.Struct | JobrunnerError) -> None:
        if isinstance(answer, NotLeader):
            self._turn += 1
            self.leader = str(getattr(answer, "leader", ""))
        if isinstance(answer, NotLeader | ClusterUnavailable):
            # Ignore late duplicates of this response.
            call.tries += 1
            number = call.tries
            pause_us = self._world.rng.randint(5 * MS, 30 * MS)
            self._actor.later(pause_us, lambda: self._try(call) if call.tries == number else None)
            return
        call.over = True
        if isinstance(answer, JobrunnerError):
            call.refused(answer)
        else:
            call.then(answer)
