"""Formats mean the same in both directions, and a valid time never becomes None."""

from datetime import UTC, date, datetime
from zoneinfo import ZoneInfo

import pyarrow as pa
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

import jobrunner as jr
from jobrunner.dataset.expressions.directives import DIRECTIVES, split_format
from jobrunner.dataset.expressions.errors import RowError
from tests.unit.dataset.expressions.test_text_kernels import evaluated, x

DAYS = ["%F", "%Y%m%d", "%e%b%Y", "%A, %B %-d %-Y", "%-e.%-m.%Y", "%Y%j", "%-j %Y", "%G-W%V-%u", "%-G %-V %-w"]
WEEKS = ["%Y%U%w", "%Y %-U %a", "%Y%W%u", "%Y %-W %-u"]
SHORT_YEARS = ["%D", "%-y/%m/%e"]
CLOCKS = ["%T", "%R:%S", "%H%M%S", "%-H:%-M:%-S", "%p %I.%M.%S", "%-I%p%%%M %S"]
FRACTIONS = ["%.f", ".%f", "%.3f", "%.6f", "%.9f", ",%3f", " %6f", ".%9f"]
OFFSETS = ["%z", " %:z"]


def test_every_directive_is_read_back() -> None:
    assert set(split_format("".join(DAYS + WEEKS + SHORT_YEARS + CLOCKS + FRACTIONS + OFFSETS))) >= DIRECTIVES.keys()


@pytest.mark.parametrize("format", DAYS + WEEKS)
@settings(max_examples=10)
@given(days=st.lists(st.dates() | st.none(), min_size=5))
@example(days=[date.min, date.max, *(date(year, *day) for year in range(2000, 2028) for day in [(1, 1), (12, 31)])])
def test_written_dates_are_read_back(format: str, days: list[date | None]) -> None:
    assert evaluated(x.dt.strftime(format).str.to_date(format), pa.array(days, pa.date32())) == days


@settings(max_examples=150)
@given(
    parts=st.tuples(*map(st.sampled_from, [DAYS + WEEKS + SHORT_YEARS, " T", CLOCKS, FRACTIONS, OFFSETS])),
    moment=st.datetimes(datetime(1970, 1, 1), datetime(2068, 1, 1), timezones=st.just(UTC)),
    zone=st.sampled_from(["UTC", "America/St_Johns", "+05:45"]),
    strict=st.booleans(),
)
def test_written_times_are_read_back(parts: tuple[str, ...], moment: datetime, zone: str, strict: bool) -> None:
    format = "".join(parts)
    steps = [10**6, 10**3] if "3f" in format else [10**6, 10**3, 1]
    moments = [moment.replace(microsecond=moment.microsecond // step * step) for step in steps]
    column = pa.array(moments, pa.timestamp("us", zone))

    # A leading tab sends the row to the slower of the two readers.
    for prefix in ("", "\t"):
        assert evaluated(x.dt.strftime(prefix + format).str.to_datetime(format, strict=strict), column) == moments


@pytest.mark.parametrize(
    ("text", "format"),
    [
        ("2026-02-01t00:00:00z", None),
        (" 2026-02-01 00:00:00 UTC\n", None),
        ("2026-02-01 01:00:00,0000000 +01", None),
        ("2026-01-31T24:00", None),
        ("2026-032", None),
        ("2026-W05-7", None),
        ("20260201T000000Z", None),
        ("2026-02-01 00:00:00", "%F %T%.3f"),
        ("2026-02-01 00:00:00.000000", "%F %T%.3f"),
        ("2026-02-01 900+09", "%F %H%M%z"),
    ],
)
def test_only_what_is_no_time_becomes_none(text: str, format: str | None) -> None:
    others = ["n/a", "", None, "7", "2026-02-30 00:00:00", "2026-02-01 00:00:60", "0000-00-00"]
    parsed = evaluated(x.str.to_datetime(format, time_zone="UTC", strict=False), pa.array([*others, text]))
    assert parsed == [*(None for _ in others), datetime(2026, 2, 1, tzinfo=UTC)]


@pytest.mark.parametrize(
    ("expression", "text", "remedy"),
    [
        (x.str.to_datetime(strict=False), "2026-11-01T01:30:00Z", "time_zone="),
        (x.cast("timestamp[us]", strict=False), "2026-11-01T01:30:00Z", "time_zone="),
        (x.cast("timestamp[ns]", strict=False), "9999-12-31", "in microseconds"),
        (x.str.to_date(strict=False), "2026-11-01T01:30", "dt.date"),
        (x.str.to_datetime(strict=False), "2026-11-01T01:30:00.1234567", "replace_all"),
        (x.str.to_datetime("%F %T%.f", strict=False), "2026-11-01 01:30:00.1234567", "replace_all"),
        (x.str.to_datetime("%F %T", strict=False), "2016-12-31 23:59:60", "leap second"),
        (x.str.to_datetime(strict=False), "2026-11-01T01:30.5", "jr.apply"),
        (x.str.to_datetime(time_zone="America/New_York", strict=False), "2026-11-01T01:30", "ambiguous="),
        (x.str.to_datetime("%F %R", time_zone="Europe/Berlin", strict=False), "2026-03-29 02:30", "non_existent="),
    ],
)
def test_valid_time_without_a_result_fails(expression: jr.Expression, text: str, remedy: str) -> None:
    with pytest.raises(RowError, match=remedy) as failure:
        evaluated(expression, pa.array(["2026-13-01", None, text]))
    assert failure.value.row == 2


def test_offset_resolves_skipped_and_repeated_times() -> None:
    zone = ZoneInfo("Europe/Berlin")
    times = pa.array([datetime(2026, 2, 27, 2, 30, tzinfo=zone), datetime(2026, 9, 25, 2, 30, tzinfo=zone), None])
    due = evaluated(x.dt.offset_by("30d").dt.strftime("%F %R%z"), times)
    assert due == ["2026-03-29 03:00+0200", "2026-10-25 02:30+0200", None]


@pytest.mark.parametrize(("offset", "zone"), [("", None), ("Z", "UTC"), ("-0330", "Asia/Tokyo")])
def test_nanoseconds_do_not_depend_on_the_batch(offset: str, zone: str | None) -> None:
    texts = [f"{year}-12-31T23:59:59.{digits}{offset}" for year in (1700, 2199) for digits in (5, 1234567, 123456789)]
    nanoseconds = x.cast(pa.timestamp("ns", zone)).dt.epoch("ns")
    assert evaluated(nanoseconds, pa.array(texts)) == evaluated(nanoseconds, pa.array([*texts, "2026-W05-7"]))[:-1]
