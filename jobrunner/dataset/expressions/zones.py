"""Time zones by name, and the UTC offsets of local times, which clocks may skip or repeat."""

import re
from bisect import bisect_left
from datetime import UTC, timedelta, timezone, tzinfo
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import numpy as np

from jobrunner.data.columns.arrow import Mask
from jobrunner.data.columns.utc_offsets import DAY_S, FIRST_S, LAST_S, for_each_distinct, offset_at, utc_offsets
from jobrunner.dataset.expressions.arrays import Numbers, fail_where
from jobrunner.dataset.expressions.errors import Mismatch

_FIXED_OFFSET = re.compile(r"([+-])([01]\d|2[0-3]):?([0-5]\d)")
_CHOOSE_OFFSET = (
    "parse it without a zone, and choose in a later step with Polars: "
    'pl.col(name).dt.replace_time_zone(zone, ambiguous="earliest", non_existent="null")'
)


def zone_named(name: str) -> tzinfo:
    """Return the time zone that an Arrow timestamp type names. Raises Mismatch if the name is unknown."""
    if name == "UTC":
        return UTC
    if fixed := _FIXED_OFFSET.fullmatch(name):
        sign, hours, minutes = fixed.groups()
        return timezone(timedelta(hours=int(sign + hours), minutes=int(sign + minutes)))
    try:
        return ZoneInfo(name)
    except ZoneInfoNotFoundError, ValueError, OSError:
        raise Mismatch(f'the time zone {name!r} is unknown; write one such as "UTC" or "Europe/Paris"') from None


def _offsets_around(local_seconds: Numbers, zone: tzinfo) -> tuple[Numbers, Numbers, Mask, Mask]:
    """Return the UTC offsets a day before and a day after each local time, and masks of where each offset applies."""
    local_seconds = np.clip(local_seconds, FIRST_S, LAST_S).astype(np.int64, copy=False)
    before = utc_offsets(local_seconds - DAY_S, zone)
    after = utc_offsets(local_seconds + DAY_S, zone)
    fits_before = before == after
    fits_after = fits_before.copy()
    changing = np.flatnonzero(before != after)
    fits_before[changing] = utc_offsets(local_seconds[changing] - before[changing], zone) == before[changing]
    fits_after[changing] = utc_offsets(local_seconds[changing] - after[changing], zone) == after[changing]
    return before, after, fits_before, fits_after


def unique_offsets(local_seconds: Numbers, valid: Mask | None, zone: tzinfo) -> Numbers:
    """Return the UTC offset of each local time. Raises NoResult if clocks skip or repeat the time in a `valid` row."""
    before, after, fits_before, fits_after = _offsets_around(local_seconds, zone)
    is_skipped_or_repeated = (before != after) & (fits_before == fits_after)
    fail_where(is_skipped_or_repeated, valid, f"the clocks of {zone} skip or repeat this local time; {_CHOOSE_OFFSET}")
    return np.where(fits_before, before, after)


def first_offsets(local_seconds: Numbers, zone: tzinfo) -> Numbers:
    """Return offsets that map an ambiguous local time to its first occurrence, and a skipped time to the gap's end."""
    before, after, fits_before, fits_after = _offsets_around(local_seconds, zone)

    def offset_in_gap(local: int) -> int:
        instants = range(local - DAY_S, local + DAY_S)
        return local - instants[bisect_left(instants, local, key=lambda second: second + offset_at(second, zone))]

    offsets = np.where(fits_before, before, after)
    is_skipped = ~(fits_before | fits_after)
    offsets[is_skipped] = for_each_distinct(local_seconds[is_skipped], offset_in_gap)
    return offsets
