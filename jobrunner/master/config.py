"""The configuration of one master process, as provided by its launcher."""

from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from jobrunner.consensus.core.interfaces import ConsensusSettings, GroupRules
from jobrunner.consensus.core.quorums import majority, quorums_of
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import MemberId
from jobrunner.support.settings.structs import ClusterSection, Settings
from jobrunner.support.system.files import FileSystem

if TYPE_CHECKING:
    from jobrunner.protocol.status import ConsensusInfo

# A snapshot chunk is at most 1/16 of a log segment, so small segments give small chunks.
_CHUNKS_PER_SEGMENT = 16


class MasterConfig(msgspec.Struct, frozen=True):
    """A master's configuration. `members` holds the id and address of every known master, including this one."""

    cluster_id: str
    cluster_token: str
    directory: Path
    master_id: int
    member: MemberId
    members: dict[MemberId, tuple[int, str]]
    settings: Settings
    slots: int = 1  # Slots per worker. Used only in backups, so that a restored cluster can start its workers.
    files: FileSystem | None = None  # For the log. By default, the real file system.

    @property
    def address(self) -> str:
        _, address = self.members[self.member]
        return address


def consensus_settings(settings: Settings) -> ConsensusSettings:
    section = settings.raft
    chunk_bytes = min(ConsensusSettings().snapshot_chunk_bytes, section.segment_bytes_max // _CHUNKS_PER_SEGMENT)
    return ConsensusSettings(
        **{name: getattr(section, name) for name in ConsensusSettings.__struct_fields__ if hasattr(section, name)},
        snapshot_chunk_bytes=chunk_bytes,
        commit_quorum=settings.cluster.commit_quorum,
        preferred_leaders=preferred_leaders(settings.cluster),
    )


def consensus_info(section: ClusterSection, voters: int) -> "ConsensusInfo":
    """Return the protocol and the quorums of a group with this many voters."""
    from jobrunner.protocol.status import ConsensusInfo  # Lazy: workers and launchers import this module.

    quorums = quorums_of(voters, section.commit_quorum)
    return ConsensusInfo(
        protocol=section.consensus,
        voters=voters,
        commit_quorum=quorums.commit,
        election_quorum=quorums.election,
        preferred_leaders=list(preferred_leaders(section)),
        failures_max=max(0, voters - quorums.election),
        follower_failures_max=max(0, voters - quorums.commit),
        lost_disks_max=quorums.commit - 1,
    )


def preferred_leaders(section: ClusterSection) -> tuple[int, ...]:
    """Parse `cluster.preferred_leaders`. Raises SpecError."""
    words = section.preferred_leaders.replace(",", " ").split()
    if not all(word.isdecimal() and len(word) < 10 for word in words):
        expected = "master ids separated by commas, such as 0,1"
        raise SpecError(f"cluster.preferred_leaders must be {expected}, not {section.preferred_leaders!r}")
    if words and section.consensus != "paxos":
        raise SpecError("cluster.preferred_leaders must be empty unless cluster.consensus is paxos")
    return tuple(dict.fromkeys(map(int, words)))


def check_new_group(section: ClusterSection, masters: int) -> None:
    """Raise SpecError if the consensus settings are unsafe or meaningless for a new group of `masters`."""
    size = section.commit_quorum
    size_max = majority(masters)
    rule = "cluster.commit_quorum must be 0 (a majority)"
    if size and section.consensus != "paxos":
        raise SpecError(f"{rule}, not {size}, unless cluster.consensus is paxos")

    # Check even with one master, since more may be added.
    if size == 1:
        raise SpecError(f"{rule} or at least 2: with 1, a single lost disk would lose acknowledged writes")
    if size and masters == 1:
        raise SpecError(f"{rule}, not {size}, since there is only one master")
    if size > size_max:
        raise SpecError(f"{rule} or at most {size_max}, which is a majority of {masters}, not {size}")
    if any(master_id >= masters for master_id in preferred_leaders(section)):
        ids = ", ".join(map(str, range(masters)))
        raise SpecError(
            f"cluster.preferred_leaders must name masters of this cluster ({ids}), not {section.preferred_leaders!r}"
        )


def check_same_rules(section: ClusterSection, recorded: GroupRules, record: Path) -> None:
    """Raise SpecError if the settings conflict with the group's rules, which were read from the file `record`."""
    for key, configured, original in (
        ("consensus", section.consensus, recorded.protocol),
        ("commit_quorum", section.commit_quorum, recorded.commit_quorum),
    ):
        if configured != original:
            raise SpecError(
                f"cluster.{key} must be {original}, not {configured}, as recorded in {record} when the cluster was "
                "created; to change it, restore a backup into a new cluster (jobrunner masters restore)"
            )
    preferred_leaders(section)  # Raises SpecError if the setting is invalid.
