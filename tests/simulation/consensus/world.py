"""Deterministic simulation of a Raft or Paxos group: the real engine and store, on faulty disks and a faulty network.

`ConsensusWorld` is an event heap in simulated microseconds. All randomness comes from one generator, so a seed
reproduces a run exactly. `Node` (node.py) is a member, `Operator` (operator.py) changes the membership, and `History`
(history.py) checks the invariants. `Variant` (variants.py) selects the protocol and its quorums. Use
`ConsensusWorld.at` to add other actors.

Faults: lost, duplicated, delayed and reordered messages; one-way, two-way and partial partitions; process and machine
crashes, also during writes; process pauses; clock drift and jumps; stalled, failing and lost disks; dropped
connections; members that join, leave, and return after removal.
"""

import heapq
from collections import Counter
from collections.abc import Callable
from random import Random

from msgspec.structs import replace

from jobrunner.consensus.core.interfaces import ConsensusSettings
from jobrunner.consensus.core.messages import Member, first_entry
from jobrunner.consensus.core.roles import Leader
from jobrunner.consensus.paxos import prepare
from jobrunner.consensus.paxos.ballot_election import HANDOVER_TIMEOUTS
from jobrunner.consensus.paxos.engine import PaxosEngine
from jobrunner.support.errors import RequestRefused
from jobrunner.support.ids import MemberId
from tests.simulation.consensus.blank import BlankStart
from tests.simulation.consensus.faults import MS, Faults, draw_settings
from tests.simulation.consensus.history import Broken, History
from tests.simulation.consensus.node import Node, key_of
from tests.simulation.consensus.operator import Operator
from tests.simulation.consensus.variants import RAFT, Variant


class ConsensusWorld:
    """A simulated group with its network and faults. Call `play` to inject faults, then `settle` to recover."""

    node_class: type[Node] = Node
    answers_who_dials = True  # False simulates a bug: members can send only to peers in their own log.

    def __init__(
        self,
        seed: int,
        variant: Variant = RAFT,
        *,
        members: int | None = None,
        faults: Faults | None = None,
        settings: ConsensusSettings | None = None,
        blank: bool = False,
    ) -> None:
        """Create the group. With `blank`, members start without a directory and go through admission."""
        self.seed, self.variant = seed, variant
        self.rng = Random(seed)
        self.faults = faults or Faults.draw(self.rng)
        self.settings = replace(
            settings or draw_settings(self.rng),
            commit_quorum=variant.commit_quorum, preferred_leaders=variant.preferred_leaders,
        )  # fmt: skip

        self.now_us = 0
        self.trace: list[str] = []
        self._events: list[tuple[int, int, Callable[[], None]]] = []
        self._numbers = 0
        self._serial = 0
        self.marks: Counter[str] = Counter()  # Coverage counters for notable events.
        self._cut: set[tuple[MemberId, MemberId]] = set()  # (from, to)

        count = variant.voters or members or self.rng.choice((1, 3, 3, 3, 5))
        names = [MemberId(f"m{master_id}") for master_id in range(1, count + 1)]
        self.members = tuple(Member(name, master_id, f"host{master_id}:1") for master_id, name in enumerate(names, 1))
        self.history = History(names, first_entry(self.members), variant, self.marks)
        self.nodes = {
            name: self.node_class(self, name, master_id, blank=blank) for master_id, name in enumerate(names, 1)
        }
        self.operator = Operator(self)

        for node in self.nodes.values():
            if blank:
                self.at(self.rng.randint(0, 200 * MS), lambda node=node: self.start_blank(node))  # type: ignore[misc]
            else:
                node.start()

    # --- time ---

    def at(self, delay_us: int, event: Callable[[], None]) -> None:
        """Schedule `event` after `delay_us`. Simultaneous events run in scheduling order."""
        self._numbers += 1
        heapq.heappush(self._events, (self.now_us + delay_us, self._numbers, event))

    def later(self, node: Node, delay_us: int, event: Callable[[Node], None]) -> None:
        """Schedule `event` on `node`. It is dropped if the process dies first, and deferred while it is paused."""
        life = node.life

        def run() -> None:
            if not node.running or node.life != life:
                return
            if node.paused_since is not None:
                self.at(10 * MS, run)
                return
            event(node)

        self.at(delay_us, run)

    def run(self, duration_us: int, until: Callable[[], bool] | None = None) -> bool:
        """Run events for `duration_us` or until `until` holds. Return whether it holds."""
        end = self.now_us + duration_us
        while self._events and self._events[0][0] <= end:
            self.now_us, _, event = heapq.heappop(self._events)
            event()
            if until is not None and until():
                return True
        self.now_us = end
        return False

    def note(self, text: str) -> None:
        self.trace.append(f"{self.now_us / MS:10.3f} ms  {text}")

    def mark(self, what: str) -> None:
        self.marks[what] += 1

    def restart_later(self, node: Node) -> None:
        self.at(self.rng.randint(1, 300 * MS), lambda: None if node.running or node.wiped else node.start())

    def start_blank(self, node: Node) -> None:
        """Restart a member that has lost its disk with the same command line, as a supervisor would."""
        if node.wiped and node.blank is None and node.successor is None:
            BlankStart(self, node)

    def join(self) -> Node:
        """Start a new member that is not yet in any configuration."""
        master_id = len(self.nodes) + 1
        name = MemberId(f"m{master_id}")
        self.history.joined(name)
        node = self.nodes[name] = self.node_class(self, name, master_id, joins=True)
        node.start()
        return node

    # --- the network ---

    def _dialled(self, sender: Node, to: Node) -> bool:
        """Return whether `sender` can address `to`: either of them has connected to the other."""
        if to.member in sender.dials():
            return True
        return self.answers_who_dials and to.running and sender.member in to.dials()

    def is_linked(self, sender: MemberId, to: MemberId) -> bool:
        """Return whether the link from `sender` to `to` is up."""
        return (sender, to) not in self._cut

    def is_heard(self, sender: MemberId, to: MemberId) -> bool:
        """Return whether a message sent now from `sender` would reach `to`."""
        return self.is_linked(sender, to) and self.rng.random() >= self.faults.loss

    def send(self, sender: Node, to: MemberId, message: bytes) -> None:
        if not self._dialled(sender, self.nodes[to]):
            self.mark("no link")
            sender.engine.report_unreachable(to)
            return
        if not self.is_heard(sender.member, to):
            self.mark("message lost")
            # The transport does not always detect a drop.
            if self.rng.random() < 0.2:
                sender.engine.report_unreachable(to)
            return
        copies = 2 if self.rng.random() < self.faults.duplicates else 1
        if copies > 1:
            self.mark("message duplicated")
        for _ in range(copies):
            delay_us = self.rng.randint(*self.faults.delay_us)
            if self.rng.random() < self.faults.late:
                self.mark("message delayed")
                delay_us = self.rng.randint(0, self.faults.late_us)
            self.at(delay_us, lambda: self._deliver(sender.member, to, message))

    def _deliver(self, sender: MemberId, to: MemberId, message: bytes) -> None:
        if self.nodes[to].running:
            self.nodes[to].receive(sender, message)

    def connected(self, one: Node, other: Node) -> None:
        self.later(one, MS, lambda node: node.engine.peer_connected(other.member))
        self.later(other, MS, lambda node: node.engine.peer_connected(one.member))

    def sync_delay_us(self) -> int:
        if self.rng.random() < self.faults.stalls:
            self.mark("sync stalled")
            return self.rng.randint(0, 200 * MS)
        return self.rng.randint(*self.faults.sync_us)

    # --- faults and load ---

    def play(self, duration_us: int, *, proposals: float = 100) -> None:
        """Run with faults enabled and a client load of `proposals` per second."""
        end = self.now_us + duration_us
        actions: list[tuple[float, Callable[[], None]]] = [
            (proposals, self.propose_somewhere),
            (self.faults.crashes, self._crash_one),
            (self.faults.pauses, self._pause_one),
            (self.faults.cuts, self._cut_some),
            (self.faults.breaks, self._break_one),
            (self.faults.transfers, self._transfer_one),
            (self.faults.failed_syncs, self._fail_syncs_of_one),
            (self.faults.jumps, self._jump_one),
            (self.faults.changes, self.operator.change_something),
            (self.faults.wipes, self.operator.lose_a_disk),
            (proposals / 2, self._read_somewhere),
            (self.faults.ballots, self._prepare_one),
        ]

        def repeat(rate: float, action: Callable[[], None]) -> None:
            if self.now_us < end:
                action()
                self.at(1 + int(self.rng.expovariate(rate) * 1_000_000), lambda: repeat(rate, action))

        for rate, action in actions:
            if rate > 0:
                self.at(
                    int(self.rng.expovariate(rate) * 1_000_000), lambda rate=rate, action=action: repeat(rate, action)
                )
        self.run(duration_us)
        self.history.check_logs([node.engine for node in self.nodes.values() if node.running])

    def settle(self, bound_us: int = 5_000 * MS) -> None:
        """Stop all faults and require a new entry to commit on every member within `bound_us`."""
        self.faults = Faults()
        self._cut.clear()
        for node in self.nodes.values():
            node.disk.fail_syncs = False
            if node.wiped:
                continue
            if not node.running:
                node.start()
            elif node.paused_since is not None:
                node.wake()
        last = b"last:"

        def has_it(node: Node) -> bool:
            return key_of(last) in node.keys

        def group() -> list[Node]:
            """Return the members of the leader's latest configuration that have a disk."""
            leaders = [node for node in self.nodes.values() if node.leading_epoch]
            if not leaders:
                return []
            newest = max(leaders, key=lambda node: node.leading_epoch)
            return [self.nodes[name] for name in newest.engine.members if not self.nodes[name].wiped]

        def done() -> bool:
            members = group()
            return bool(members) and all(has_it(node) for node in members)

        def ask() -> None:
            for node in self.nodes.values():
                if node.running and node.leading_epoch and not has_it(node):
                    node.propose(last)
            self.at(100 * MS, ask)

        self.at(100 * MS, ask)
        if not self.run(bound_us, done):
            states = {
                name: (type(node.engine.role).__name__, node.engine.term, str(node.engine.membership))
                for name, node in self.nodes.items()
            }
            raise Broken(f"no progress within {bound_us // MS} ms without faults: {states}")
        self.history.check_logs([node.engine for node in self.nodes.values() if node.running])

    def await_preferred_leader(self) -> None:
        """After `settle`, require a preferred leader to lead, if one of them is a voter with a disk."""
        voters = [self.nodes[name] for name in sorted(self.history.voters())]
        preferred = [node for node in voters if node.master_id in self.settings.preferred_leaders and not node.wiped]

        def leads() -> bool:
            return any(node.leading_epoch for node in preferred)

        if preferred and not leads():
            if not self.run(2 * HANDOVER_TIMEOUTS * self.settings.election_ms * MS, leads):
                raise Broken(f"none of the preferred leaders {self.settings.preferred_leaders} takes over")
            self.mark("preferred leader took over")

    def propose_somewhere(self) -> None:
        self._serial += 1
        data = b"%d:" % self._serial + b"x" * self.rng.choice((0, 0, 10, 300))
        for node in self.awake():
            if isinstance(node.engine.role, Leader):
                node.propose(data)

    def _read_somewhere(self) -> None:
        """Read from any member that believes it is the leader, deliberately including deposed ones."""
        node = self.rng.choice(list(self.nodes.values()))
        if not node.running or node.paused_since is not None or not isinstance(node.engine.role, Leader):
            return
        self.read_at(node)

    def read_at(self, node: Node) -> None:
        """Start a linearizable read, and check it when it is served."""
        committed = len(self.history.committed)

        def served(ok: bool) -> None:
            if ok:
                self.mark("read served")
                self.history.read(node.engine, committed)

        node.read(served)

    def _transfer_one(self) -> None:
        for node in self.awake():
            if isinstance(node.engine.role, Leader):
                try:
                    node.engine.transfer(self.rng.choice(list(self.nodes)))
                except RequestRefused:
                    # The target is a learner or was removed.
                    self.mark("transfer refused")
                    continue
                self.mark("transfer requested")
                node.pump()

    def _prepare_one(self) -> None:
        self.take_ballot(self.rng.choice(list(self.nodes.values())))

    def take_ballot(self, node: Node) -> None:
        """Let a member prepare its next ballot. Safety must not depend on ballot leader election."""
        if node in self.awake() and isinstance(node.engine, PaxosEngine) and node.engine.can_join_election:
            node.engine.become_follower(None)
            prepare.start(node.engine, node.engine.term + 1, tuple(self.nodes))
            self.mark("ballot taken without an election")
            node.pump()

    def _fail_syncs_of_one(self) -> None:
        self.rng.choice(list(self.nodes.values())).disk.fail_syncs = True  # Until the process dies from it.

    def _jump_one(self) -> None:
        self.rng.choice(list(self.nodes.values())).clock_ahead_us += self.rng.randint(1, 5_000 * MS)
        self.mark("clock jumped")

    def awake(self) -> list[Node]:
        return [node for node in self.nodes.values() if node.running and node.paused_since is None]

    def _crash_one(self) -> None:
        node = self.rng.choice(list(self.nodes.values()))
        leaders = [one for one in self.awake() if isinstance(one.engine.role, Leader)]
        if leaders and self.rng.random() < 0.3:
            node = self.rng.choice(leaders)
        if node.running:
            power = self.rng.random() < 0.7
            self.mark("power cut" if power else "process killed")
            node.crash(power=power)
            self.restart_later(node)

    def _pause_one(self) -> None:
        if awake := self.awake():
            node = self.rng.choice(awake)
            node.pause()
            self.mark("process stopped")
            life = node.life
            self.at(self.rng.randint(1, 600 * MS), lambda: self._wake(node, life))

    def _wake(self, node: Node, life: int) -> None:
        if node.running and node.life == life and node.paused_since is not None:
            node.wake()

    def _cut_some(self) -> None:
        names = list(self.nodes)
        if len(names) > 2 and self.rng.random() < 0.5:
            self._cut_single_links(names)
            return
        side = set(self.rng.sample(names, self.rng.randint(0, len(names) - 1)))
        one_way = self.rng.random() < 0.3
        links = {(a, b) for a in names for b in names if a in side and b not in side}
        self._cut |= links if one_way else links | {(b, a) for a, b in links}
        self.mark("links cut one way" if one_way else "links cut")
        self.at(self.rng.randint(1, 500 * MS), self._cut.clear)

    def _cut_single_links(self, names: list[MemberId]) -> None:
        """Create a partial partition. Neither protocol relays messages through third members."""
        pairs = [(a, b) for a in names for b in names if a < b]
        one_way = self.rng.random() < 0.3
        for one, other in self.rng.sample(pairs, self.rng.randint(1, len(pairs))):
            self._cut |= {(one, other)} if one_way else {(one, other), (other, one)}
        self.mark("single links cut one way" if one_way else "single links cut")
        self.at(self.rng.randint(1, 1_000 * MS), self._cut.clear)

    def cut_between(self, some: set[MemberId], others: set[MemberId]) -> None:
        """Cut the links in both directions until `heal`."""
        self._cut |= {(a, b) for a in some for b in others} | {(b, a) for a in some for b in others}

    def cut_one_way(self, some: set[MemberId], others: set[MemberId]) -> None:
        """Drop messages from `some` to `others` until `heal`."""
        self._cut |= {(a, b) for a in some for b in others}

    def heal_between(self, one: MemberId, other: MemberId) -> None:
        self._cut -= {(one, other), (other, one)}

    def heal(self) -> None:
        self._cut.clear()

    def cut_off(self, node: Node) -> None:
        """Temporarily partition `node` from some of the others."""
        names = [name for name in node.engine.members if name != node.member]
        some = set(self.rng.sample(names, self.rng.randint(0, len(names))))
        self.cut_between({node.member}, some)
        self.at(self.rng.randint(1, 500 * MS), self.heal)

    def _break_one(self) -> None:
        awake = self.awake()
        if len(awake) >= 2:
            one, other = self.rng.sample(awake, 2)
            one.lost(other.member)
            other.lost(one.member)
            self.mark("connection broken")
            self.connected(one, other)
