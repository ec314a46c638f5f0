"""The [notify.NAME] tables: loading from every source, serialization for daemons, and errors that hide URLs."""

import traceback
from pathlib import Path

import pytest

from jobrunner.support.errors import SpecError
from jobrunner.support.settings.cluster_file import dump_toml
from jobrunner.support.settings.loader import load_settings, parse_settings
from jobrunner.support.settings.structs import Settings, SinkSection

URL = "https://example.com/jobs?key=hidden"


def test_sink_is_merged_from_all_sources_and_reaches_daemons(tmp_path: Path) -> None:
    file = tmp_path / "settings.toml"
    file.write_text(f'[notify.oncall]\nurl = "{URL}"\non = ["failed"]\n')
    sets = ["notify.oncall.on=failed, killed", "notify.lineage.kind=openlineage", "notify.lineage.url=http://marquez/"]
    settings = load_settings(file, sets, {"JOBRUNNER_NOTIFY__ONCALL__SECRET_FILE": "/run/secret"})
    assert settings.notify == {
        "oncall": SinkSection(url=URL, on=("failed", "killed"), secret_file="/run/secret"),
        "lineage": SinkSection(kind="openlineage", url="http://marquez/"),
    }
    assert parse_settings(dump_toml(settings), "cluster.toml") == settings
    assert parse_settings(dump_toml(settings) + "# Edited.", "cluster.toml") == settings


def test_openlineage_sink_subscribes_to_running_by_default() -> None:
    assert SinkSection(kind="openlineage").events == ("running", "committed", "failed", "killed")
    assert SinkSection().events == ("committed", "failed", "killed")
    assert SinkSection(kind="openlineage", on=("failed",)).events == ("failed",)


@pytest.mark.parametrize(
    ("sets", "line"),
    [
        (["notify.a.kind=mail"], "notify.a.kind (--set notify.a.kind) must be one of webhook,"),
        (["notify.a.on=ended"], "must be a list of running, committed, failed, killed, not 'ended'"),
        (["notify.a.adress=x"], "no such key; the choices are kind, namespace, on, secret_file, ui_url, url"),
        (["notify.a.kind=openlineage"], "notify.a.url (--set notify.a.kind) must be an address"),
        (["notify.a.url=ftp://hidden/"], "notify.a.url (--set notify.a.url) must be an address"),
        (["notify.a b.url=http://hidden/"], "notify (--set notify.a b.url) must have names of up to 64"),
        (["notify.a=http://hidden/"], "must be a table"),
    ],
)  # fmt: skip
def test_error_names_invalid_sink(sets: list[str], line: str) -> None:
    with pytest.raises(SpecError) as caught:
        load_settings(None, sets, {})
    assert line in str(caught.value)
    # A URL may contain a secret.
    assert "ftp://hidden" not in "".join(traceback.format_exception(caught.value))


@pytest.mark.long
def test_daemon_rejects_invalid_sink() -> None:
    with pytest.raises(SpecError, match=r"notify.a.url \(cluster.toml\) must be an address"):
        parse_settings("[notify.a]\n", "cluster.toml")
    assert parse_settings("", "cluster.toml") == Settings()
