"""The configuration of one master process, as provided by its launcher."""

from pathlib import Path

import msgspec

from jobrunner.consensus.core.interfaces import ConsensusSettings
from jobrunner.ids import MemberId
from jobrunner.spec.settings import Settings

_SENT = ("append_bytes_max", "bulk_bytes_max", "snapshot_chunk_bytes")
_AROUND_BYTES = 1024  # Size of a consensus message, excluding its entries or snapshot chunk.


class MasterConfig(msgspec.Struct, frozen=True):
    """A master's configuration. `members` holds the id and address of every known master, including this one."""

    cluster_id: str
    cluster_token: str
    directory: Path
    master_id: int
    member: MemberId
    members: dict[MemberId, tuple[int, str]]
    settings: Settings
    hash_seed: int = 0  # This field and the next are only stored in backups, for the workers of a new group.
    slots: int = 1

    @property
    def address(self) -> str:
        return self.members[self.member][1]


def consensus_settings(settings: Settings) -> ConsensusSettings:
    """Return the consensus settings, with sizes clamped so that every message fits in a frame.

    An oversized message would crash every leader in turn.
    """
    section, most = settings.raft, settings.limits.frame_bytes_max - _AROUND_BYTES
    values = {name: getattr(section, name) for name in ConsensusSettings.__struct_fields__ if hasattr(section, name)}
    values |= {name: min(values[name], most) for name in _SENT}
    return ConsensusSettings(**values)
