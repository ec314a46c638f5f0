"""A runner for text scripts on a `ManualGroup`. Each entry is a command, a line of dashes, and the expected output.

    members N [BYTES]             a new group of N, nothing in flight; at most BYTES of entries per append
    log M TERM...                 restart M with the first entry and one entry for each TERM
    term M TERM                   restart M in TERM, without a vote
    restart M                     restart M from its saved state
    campaign M / tick M MS / propose M TEXT / lost M PEER / found M PEER / read M / transfer M TARGET
    join M                        start M from a fresh directory, unknown to the group
    add M NEW / promote M PEER / remove M PEER    request a membership change from M
    compact M                     replace M's log with a snapshot of its applied state
    save M                        complete M's pending save
    deliver A->B [KIND]           deliver messages in flight from A to B (* matches any), optionally of one class
    drop A->B [KIND]              drop them instead
    repeat A->B [KIND]            deliver them but keep them in flight
    stabilize [M...]              deliver and save until quiescent, among M... or all members
    status                        each member's role, log and commit index; the membership, if it has changed

Inspired by testdata/ and rafttest/ in etcd-io/raft.
"""

from msgspec.structs import replace

from jobrunner.consensus.core.membership import AddLearner, Promote, Remove
from jobrunner.consensus.core.messages import Member
from jobrunner.consensus.core.ready import HardState
from jobrunner.support.errors import JobrunnerError
from jobrunner.support.ids import MemberId
from tests.support.consensus.group import SETTINGS, InFlight, ManualGroup, describe_role


class RaftScript:
    def __init__(self) -> None:
        self.group = ManualGroup(1)

    def run(self, line: str) -> str:
        """Run one command and return its output."""
        name, *words = line.split()
        self.group.trace.clear()
        try:
            lines = getattr(self, "do_" + name.replace("-", "_"))(*words)
        except JobrunnerError as error:
            lines = [f"{type(error).__name__}: {error}"]
        return "\n".join((lines or []) + self.group.trace) or "ok"

    def do_members(self, count: str, append_bytes_max: str = "65536") -> None:
        self.group = ManualGroup(int(count), replace(SETTINGS, append_bytes_max=int(append_bytes_max)))

    def do_log(self, member: str, *terms: str) -> None:
        self.group.set_log(MemberId(member), [int(term) for term in terms])

    def do_term(self, member: str, term: str) -> None:
        self.group.disks[MemberId(member)].state = HardState(int(term), None, 1)
        self.group.restart(MemberId(member))

    def do_restart(self, member: str) -> None:
        self.group.restart(MemberId(member))

    def do_campaign(self, member: str) -> None:
        self.group.engines[MemberId(member)].campaign()
        self.group.pump(MemberId(member))

    def do_tick(self, member: str, elapsed_ms: str) -> None:
        self.group.tick(MemberId(member), int(elapsed_ms))

    def do_propose(self, member: str, text: str) -> None:
        self.group.propose(MemberId(member), text.encode())

    def do_lost(self, member: str, peer: str) -> None:
        self.group.engines[MemberId(member)].peer_disconnected(MemberId(peer))
        self.group.pump(MemberId(member))

    def do_found(self, member: str, peer: str) -> None:
        self.group.engines[MemberId(member)].peer_connected(MemberId(peer))
        self.group.pump(MemberId(member))

    def do_read(self, member: str) -> list[str]:
        number = self.group.engines[MemberId(member)].read()
        self.group.pump(MemberId(member))
        return [f"read {number}"]

    def do_transfer(self, member: str, target: str) -> None:
        self.group.engines[MemberId(member)].transfer(MemberId(target))
        self.group.pump(MemberId(member))

    def do_join(self, member: str) -> None:
        self.group.join(MemberId(member))

    def do_add(self, member: str, new: str) -> None:
        master_id = int(new[1:])
        self.group.change(MemberId(member), AddLearner(Member(MemberId(new), master_id, f"h{master_id}:1")))

    def do_promote(self, member: str, peer: str) -> None:
        self.group.change(MemberId(member), Promote(MemberId(peer)))

    def do_remove(self, member: str, peer: str) -> None:
        self.group.change(MemberId(member), Remove(MemberId(peer)))

    def do_compact(self, member: str) -> None:
        self.group.compact(MemberId(member))

    def do_save(self, member: str) -> None:
        self.group.save(MemberId(member))

    def do_deliver(self, link: str, kind: str = "") -> list[str]:
        batch = self._in_flight(link, kind)
        for sent in batch:
            self.group.deliver(sent)
        return [] if batch else ["nothing is under way"]

    def do_repeat(self, link: str, kind: str = "") -> None:
        for sent in self._in_flight(link, kind):
            self.group.deliver(sent)
            self.group.network.append(sent)

    def do_drop(self, link: str, kind: str = "") -> list[str]:
        batch = self._in_flight(link, kind)
        for sent in batch:
            self.group.network.remove(sent)
        return [f"lost: {sent}" for sent in batch] or ["nothing is under way"]

    def do_stabilize(self, *members: str) -> None:
        self.group.stabilize({MemberId(member) for member in members} or None)

    def do_status(self) -> list[str]:
        lines = []
        for member, engine in self.group.engines.items():
            terms = " ".join(str(engine.log.term_at(index)) for index in range(1, engine.log.last_index + 1))
            line = f"{member} {describe_role(engine)}, voted for {engine.vote}, commit {engine.commit_index}"
            group = f", members {engine.membership.configuration}" if engine.membership.index > 1 else ""
            lines.append(f"{line}, log [{terms}]{group}")
        return lines

    def _in_flight(self, link: str, kind: str) -> list[InFlight]:
        sender, to = link.split("->")
        return [
            sent
            for sent in self.group.network
            if sender in ("*", sent.sender) and to in ("*", sent.to) and kind in ("", type(sent.message).__name__)
        ]


def play(text: str) -> str:
    """Return the script with its expected output replaced by the actual output. Comments are preserved."""
    script = RaftScript()
    out: list[str] = []
    for block in text.strip().split("\n\n"):
        lines = block.split("\n")
        out += [line for line in lines if line.startswith("#")]
        commands = [line for line in lines[: _dashes(lines)] if not line.startswith("#")]
        if commands:
            printed = "\n".join(script.run(command) for command in commands)
            out += [*commands, "----", printed]
        out.append("")
    return "\n".join(out)


def _dashes(lines: list[str]) -> int:
    return lines.index("----") if "----" in lines else len(lines)
