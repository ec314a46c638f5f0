"""A clock that user functions advance themselves. Its state is in `sys`, which the isolation of tasks leaves alone."""

import sys


def _state() -> dict[str, int]:
    return vars(sys).setdefault("_fake_time", {"ns": 0, "readings": 0})  # type: ignore[no-any-return]


def spend(seconds: float) -> None:
    _state()["ns"] += round(seconds * 1e9)


def clock() -> int:
    _state()["readings"] += 1
    return _state()["ns"]


def readings() -> int:
    return _state()["readings"]
