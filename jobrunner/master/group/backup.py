"""Backups: the file format for the masters' state, and its preparation for a new group of masters.

    file  magic 8 "JRBACKUP", version u16, meta length u32, data length u64, sha256 of all the rest, meta, data
    meta  msgpack of `BackupInfo`            data  as written by state/snapshot.py

Numbers are little-endian. The digest covers the whole file, so a corrupt file is rejected.
"""

import hashlib
import struct
from collections.abc import Iterable

import msgspec

from jobrunner.master.apply.containment import abandon_job
from jobrunner.master.apply.lost_output import worker_lost
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.snapshot import decode_state
from jobrunner.support.errors import CorruptData, LogTooNew, RequestRefused
from jobrunner.support.format_versions import newer_format
from jobrunner.support.ids import JobId, MemberId

VERSION = 1

# Upper bound on the rate at which a group issues fencing tokens.
TOKENS_PER_SECOND = 1 << 20

# Larger integers lose precision as double-precision floats.
TOKEN_MAX = 1 << 53

_MAGIC = b"JRBACKUP"
_HEADER = struct.Struct("<8sHIQ")
_DIGEST_BYTES = 32


class BackupInfo(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Backup metadata. A new group needs `slots` and `settings` to start workers that continue the jobs."""

    cluster_id: str
    member: MemberId  # The master that the state was taken from.
    index: int  # Last entry that the state contains.
    epoch: int
    made_ms: int  # Unix milliseconds.
    # True if the backup came from the leader and so has all acknowledged writes. False if it was read from disk.
    complete: bool
    masters: int
    slots: int  # Slots per worker.
    settings: str  # Content of cluster.toml.


class Backup(msgspec.Struct, frozen=True):
    about: BackupInfo
    state: bytes | bytearray


def encode_backup(backup: Backup) -> bytes:
    meta = msgspec.msgpack.encode(backup.about)
    header = _HEADER.pack(_MAGIC, VERSION, len(meta), len(backup.state))
    digest = hashlib.sha256(header + meta)
    digest.update(backup.state)
    return b"".join((header, digest.digest(), meta, backup.state))


def decode_backup(data: bytes, source: str) -> Backup:
    """Decode a backup file. Raises CorruptData if it is damaged, or LogTooNew if a newer version wrote it."""
    body_start = _HEADER.size + _DIGEST_BYTES
    if len(data) < body_start or not data.startswith(_MAGIC):
        raise CorruptData(f"{source} is not a backup of the masters' state", path=source)
    _, version, meta_length, length = _HEADER.unpack_from(data)
    if version > VERSION:
        raise newer_format(source, found=version, supported=VERSION)
    body = memoryview(data)[body_start:]
    digest = hashlib.sha256(data[: _HEADER.size])
    digest.update(body)
    if len(body) != meta_length + length or digest.digest() != data[_HEADER.size : body_start]:
        raise CorruptData(f"{source}: the backup is damaged or truncated", path=source)
    try:
        info = msgspec.msgpack.decode(body[:meta_length], type=BackupInfo)
    except msgspec.MsgspecError as error:
        raise LogTooNew(f"{source}: the backup has a newer format ({error})", path=source) from None
    return Backup(info, bytes(body[meta_length:]))


def state_of(backup: Backup, source: str) -> MasterState:
    """Restore the state of a backup. Raises CorruptData, LogTooNew."""
    return decode_state(backup.state, source)


def reset_for_new_group(state: MasterState, now_ms: int, *, failed_jobs: Iterable[JobId] = ()) -> None:
    """Prepare `state` for a new group of masters, which may lack the old group's last entries.

    Everything that the old group granted must be fenced off, so tokens resume above any that it could have issued. All
    sessions end: workers re-register and offer their map output, and clients learn that their locks are lost. Those
    locks stay unavailable until their lock delays expire. Ephemeral keys are deleted. Jobs continue, except
    `failed_jobs`, which must be in the state.

    Raises RequestRefused if the system clock is implausible.
    """
    token_floor = now_ms // 1000 * TOKENS_PER_SECOND
    if not 0 < token_floor < TOKEN_MAX - TOKENS_PER_SECOND:
        raise RequestRefused(f"the system clock is implausible: it reads {now_ms} ms since 1970")
    state.locks.last_token = max(state.locks.last_token, token_floor)
    # The timestamp of the resulting events in job histories.
    state.at_ms = now_ms
    for id in failed_jobs:
        abandon_job(state, state.jobs[id])
    for session in list(state.sessions.live.values()):
        state.sessions.end(session.id)
        worker_lost(state, session, "the masters were restored as a new group")
    state.sessions.lost.clear()
    state.sessions.draining.clear()
    for client in list(state.service.clients.live):
        state.service.end(client, now_ms, failed=True)

    # Ending sessions may have granted locks to waiters, who are gone too.
    state.service.names.granted.clear()
    state.at_ms = 0
