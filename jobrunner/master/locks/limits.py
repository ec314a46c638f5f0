"""Limits on client sessions, locks and keys.

Applying a log entry must not depend on a master's local settings, so the leader replicates its limits through the log.
"""

import msgspec

from jobrunner.protocol.locks import DELAY_MS_MAX, TTL_MS_MAX, TTL_MS_MIN
from jobrunner.support.settings.structs import LocksSection

_DEFAULT = LocksSection()


class LockLimits(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The limits that decide whether an operation is refused."""

    sessions_max: int = 10_000
    unacknowledged_max: int = 1_024  # Responses that are cached per session until the client acknowledges them.
    locks_max: int = 100_000  # Locks that are held, awaited or in their lock delay.
    waiters_max: int = 1_000  # Waiters per lock.
    name_bytes_max: int = 1_024  # Applies to lock names, keys and owners.
    ttl_ms_min: int = TTL_MS_MIN
    ttl_ms_max: int = TTL_MS_MAX
    delay_ms_max: int = DELAY_MS_MAX
    value_bytes_max: int = 65_536
    kv_bytes_max: int = _DEFAULT.kv_bytes_max
    history_bytes_max: int = _DEFAULT.history_bytes_max
    steps_max: int = 64  # Steps per transaction.


def limits_of(section: LocksSection) -> LockLimits:
    configured = {name: getattr(section, name) for name in LockLimits.__struct_fields__ if hasattr(section, name)}
    return LockLimits(**configured)
