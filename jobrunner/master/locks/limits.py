"""Limits on client sessions, locks and keys.

The result of `apply` must not depend on a master's local settings, so the leader replicates its limits through the log.
"""

import msgspec

from jobrunner.support.settings.structs import LocksSection

_DEFAULT = LocksSection()


class LockLimits(msgspec.Struct, frozen=True, array_like=True):
    """The limits that decide whether an operation is refused."""

    sessions_max: int = _DEFAULT.sessions_max
    unacknowledged_max: int = 1_024  # Responses per session.
    locks_max: int = _DEFAULT.locks_max
    waiters_max: int = _DEFAULT.waiters_max
    name_bytes_max: int = 1_024  # A lock's name, a key or an owner.
    ttl_ms_min: int = _DEFAULT.ttl_ms_min
    ttl_ms_max: int = _DEFAULT.ttl_ms_max
    delay_ms_max: int = _DEFAULT.delay_ms_max
    value_bytes_max: int = _DEFAULT.value_bytes_max
    kv_bytes_max: int = _DEFAULT.kv_bytes_max
    history_bytes_max: int = _DEFAULT.history_bytes_max
    steps_max: int = 64  # In one transaction.


def limits_of(section: LocksSection) -> LockLimits:
    configured = {name: getattr(section, name) for name in LockLimits.__struct_fields__ if hasattr(section, name)}
    return LockLimits(**configured)
