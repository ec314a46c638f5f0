"""Settings: precedence, error messages and generated files."""

import runpy
from pathlib import Path

import msgspec
import pytest

from jobrunner.support.errors import SpecError
from jobrunner.support.settings import models
from jobrunner.support.settings.cluster_file import dump_toml
from jobrunner.support.settings.loader import checked_settings, load_settings, read_settings
from jobrunner.support.settings.structs import RaftSection, Settings, StorageSection

REPOSITORY = Path(__file__).parents[4]


def written(tmp_path: Path, text: str) -> Path:
    path = tmp_path / "settings.toml"
    path.write_text(text, "utf-8")
    return path


def refusal(*sets: str, file: Path | None = None, environ: dict[str, str] | None = None) -> str:
    with pytest.raises(SpecError) as caught:
        load_settings(file, sets, environ or {})
    return str(caught.value)


def test_precedence_is_flag_environment_file_default(tmp_path: Path) -> None:
    file = written(tmp_path, "[raft]\nheartbeat_ms = 20\nelection_ms = 200\ncheck_ms = 2\n")
    environ = {"JOBRUNNER_RAFT__ELECTION_MS": "300", "JOBRUNNER_RAFT__CHECK_MS": "3"}
    raft = load_settings(file, ["raft.check_ms=4"], environ).raft
    assert (raft.heartbeat_ms, raft.election_ms, raft.check_ms) == (20, 300, 4)
    assert raft.segment_bytes_max == RaftSection().segment_bytes_max


def test_later_flag_overrides_earlier_one() -> None:
    assert load_settings(None, ["cluster.masters=9", "cluster.masters=5"], {}).cluster.masters == 5


def test_error_names_source_of_each_invalid_key(tmp_path: Path) -> None:
    file = written(tmp_path, "[raft]\nheartbeat_ms = 1\nelection_ms = 200\n")
    line = refusal("raft.check_ms=2", file=file, environ={"JOBRUNNER_RAFT__ELECTION_MS": "3"})
    first, second = line.split("; ")
    assert first.startswith(f"raft.heartbeat_ms ({file}) must be an integer, at least 5 (ms), not 1")
    assert second.startswith("raft.election_ms (environment JOBRUNNER_RAFT__ELECTION_MS) must be ")
    assert second.endswith("not '3'")


def test_no_sources_yield_defaults() -> None:
    """An embedded cluster must not require a config file."""
    assert load_settings(None, [], {}) == Settings()


def test_non_setting_variables_are_ignored() -> None:
    """JOBRUNNER_CLUSTER is an address list; read as the section `cluster` it would break every command."""
    environ = {"JOBRUNNER_CLUSTER": "127.0.0.1:1", "JOBRUNNER_FAILPOINTS": "x=kill", "JOBRUNNER_TOKEN_FILE": "t"}
    assert load_settings(None, [], environ) == Settings()


def test_unknown_key_is_rejected_with_suggestion() -> None:
    """A misspelled limit must not be silently ignored."""
    assert refusal("raft.electon_ms=1") == (
        "raft.electon_ms (--set raft.electon_ms): no such key; did you mean raft.election_ms?"
    )
    assert "did you mean shuffle?" in refusal("shufle.coalesce_bytes=1")
    line = refusal(environ={"JOBRUNNER_RAFT__HARTBEAT_MS": "1"})
    assert "environment JOBRUNNER_RAFT__HARTBEAT_MS" in line and "raft.heartbeat_ms" in line


@pytest.mark.parametrize(
    ("setting", "line"),
    [
        ("raft.election_ms=soon", "must be an integer, at least 50 (ms), not 'soon'"),
        ("raft.election_ms=3", "must be an integer, at least 50 (ms), not '3'"),
        ("cluster.masters=9", "must be an integer from 1 to 7, not '9'"),
        ("shuffle.compression=gz", "must be one of auto, lz4, zstd, none, not 'gz'"),
        ("attempt.show_record=maybe", "must be true or false, not 'maybe'"),
        ("output.temporary_url=results", "must be an absolute path, or a URL"),
        ("election=3", "the form section.key=value"),
        ("raft.election_ms", "the form section.key=value"),
    ],
)
def test_error_names_invalid_value_and_allowed_values(setting: str, line: str) -> None:
    assert line in refusal(setting)


def test_settings_object_for_a_new_cluster_is_validated() -> None:
    valid = Settings(raft=RaftSection(election_ms=777))
    assert checked_settings(valid) == valid
    with pytest.raises(SpecError, match=r"raft.election_ms \(settings\) must be .*, not 1"):
        checked_settings(Settings(raft=RaftSection(election_ms=1)))


def test_error_names_invalid_file(tmp_path: Path) -> None:
    """With several sources, the error must identify the one to edit."""
    assert "cannot be read" in refusal(file=tmp_path / "none.toml")
    assert "not TOML" in refusal(file=written(tmp_path, "[raft"))
    assert "settings.toml" in refusal(file=written(tmp_path, "[raft]\nelection_ms = 1\n"))
    assert "must be a table" in refusal(file=written(tmp_path, "raft = 1\n"))
    assert "must be tables [queues.NAME]" in refusal(file=written(tmp_path, "queues = 1\n"))
    assert "must be an integer" in refusal(file=written(tmp_path, "[cluster]\nmasters = true\n"))


@pytest.mark.parametrize("edit", ["", "# Edited."])
def test_dumped_settings_round_trip(tmp_path: Path, edit: str) -> None:
    """cluster.toml is the only way settings reach daemons."""
    settings = Settings(raft=RaftSection(election_ms=777), storage=StorageSection(config_dir='"\\\n\x7f\U0001f600'))
    file = written(tmp_path, dump_toml(settings) + edit)
    assert read_settings(file) == settings == load_settings(file, [], {})
    assert load_settings(file, ["raft.election_ms=778"], {}).raft.election_ms == 778


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("[raft]\nelection_ms = 1\n", ["raft.election_ms", "at least 50"]),
        ("[raft]\nelection_ms = 'x'\n", ["raft.election_ms"]),
        ("[raft]\nelektion_ms = 1\n", ["elektion_ms", "raft"]),
        ("[[[", ["not TOML"]),
        pytest.param(
            dump_toml(Settings(), {"cluster": {"masters": 3}}).replace("masters = 3", "masters = 9"),
            ["from 1 to 7"],
            id="edited",
        ),
    ],
)
def test_daemon_error_names_invalid_key(tmp_path: Path, text: str, words: list[str]) -> None:
    """cluster.toml may be edited by hand, and daemons have it validated."""
    file = written(tmp_path, text)
    with pytest.raises(SpecError) as caught:
        read_settings(file)
    assert all(word in str(caught.value) for word in [str(file), *words])


def test_generated_files_are_current() -> None:
    """To regenerate the files: python .ci/generate_settings.py"""
    generated_files = runpy.run_path(str(REPOSITORY / ".ci/generate_settings.py"))["generated_files"]
    for path, text in generated_files().items():
        assert (REPOSITORY / path).read_text() == text, path


def test_uncommented_conf_text_yields_defaults(tmp_path: Path) -> None:
    """Users uncomment these lines, so each must be valid as written."""
    lines = [line.removeprefix("# ") for line in (REPOSITORY / "conf/local.toml").read_text().splitlines()]
    sections = [table for table in msgspec.to_builtins(Settings()).values() if table]
    names = [name for table in sections for name in table]
    values = [line for line in lines if line.startswith("[") or line.split(" = ")[0] in names]
    assert len(values) == len(names) + len(sections)
    assert load_settings(written(tmp_path, "\n".join(values)), [], {}) == Settings()


def test_structs_have_the_models_valid_defaults() -> None:
    """An out-of-bounds default could not be written to a settings file."""
    defaults = msgspec.to_builtins(Settings())
    assert models.Settings.model_validate(defaults) == models.Settings()
