"""No step or option of ours changes a known type, or what a value means."""

import json
from datetime import UTC, datetime, time
from pathlib import Path

import pytest

import jobrunner as jr

c = jr.col


@pytest.mark.parametrize(
    ("type", "text", "value"),
    [
        ("timestamp[ms]", "2026-12-01 10:30:00.501000", datetime(2026, 12, 1, 10, 30, 0, 501_000)),
        ("timestamp[s, tz=UTC]", "2026-12-01T10:30:00.000+01:00", datetime(2026, 12, 1, 9, 30, tzinfo=UTC)),
        ("time32[ms]", "10:30:00.012000", time(10, 30, 0, 12_000)),
    ],
)
def test_trailing_zeros_fit_a_coarser_unit(tmp_path: Path, type: str, text: str, value: object) -> None:
    (tmp_path / "a.csv").write_text(f"at\n{text}\n")
    (tmp_path / "a.json").write_text(json.dumps({"at": text}))
    assert jr.read_csv(tmp_path / "a.csv", types={"at": type}).collect() == [{"at": value}]
    assert jr.read_json(tmp_path / "a.json", types={"at": type}).collect() == [{"at": value}]

    (tmp_path / "b.csv").write_text(f"at\n{text.replace('000', '010')}\n")
    with pytest.raises(jr.TaskError, match="is not a valid"):
        jr.read_csv(tmp_path / "b.csv", types={"at": type}).collect()
