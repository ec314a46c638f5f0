"""Only environment variables that the program has set, and that a function reads by name, are shipped."""

import os

import pytest

from jobrunner.engine.shipping.loading.process_settings import apply_settings, read_variables
from jobrunner.support.errors import NonRetryableError
from jobrunner.support.system.portability import process_info

NAME = "BY_GLOBAL"


@pytest.fixture(autouse=True)
def environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("TZ", raising=False)
    for name in ("BY_KEY", "BY_GET", NAME, "PASSWORD"):
        monkeypatch.setenv(name, "set")


def test_only_names_in_lookups_are_shipped(caplog: pytest.LogCaptureFixture) -> None:
    def read(row):
        return os.environ["BY_KEY"], os.environ.get("BY_GET"), os.getenv(NAME), os.getenv("HOME"), row["PASSWORD"]

    assert read_variables([read]) == {b"BY_GET": b"set", b"BY_GLOBAL": b"set", b"BY_KEY": b"set"}
    assert not caplog.messages


def test_only_the_time_zone_is_shipped_for_a_computed_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TZ", "UTC")
    assert read_variables([lambda name: os.getenv(name.upper())]) == {b"TZ": b"UTC"}


def test_nothing_is_shipped_if_the_initial_environment_is_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process_info, "initial_environment", dict)
    assert read_variables([lambda: os.getenv("PASSWORD")]) == {}


def test_missing_locale_is_refused() -> None:
    with pytest.raises(NonRetryableError, match="xx_XX"):
        apply_settings({"locale": {"LC_TIME": "xx_XX.UTF-8"}})
