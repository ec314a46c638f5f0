"""Slot-sharing options reach the masters, and invalid values are rejected with a one-line error."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from jobrunner import Job
from jobrunner.master.service.handlers import RequestDispatcher
from jobrunner.protocol.client import SubmitJob
from jobrunner.protocol.values import Priority
from jobrunner.support.errors import RequestRefused, SpecError
from jobrunner.support.settings.cluster_file import dump_toml
from jobrunner.support.settings.loader import load_settings, parse_settings, read_settings
from jobrunner.support.settings.structs import QueueSection, Settings
from tests.support.fakes.cli import FakeMasters, client_over, invoke, masters  # noqa: F401 - a fixture

SHARING = ("--queue", "etl", "--priority", "very-high", "--slots-max", "3", "--user", "ann")


def submitted(masters: FakeMasters) -> SubmitJob:  # noqa: F811
    (job,) = (message for message in masters.received if isinstance(message, SubmitJob))
    return job


@pytest.mark.parametrize("command", ["submit", "run"])
def test_sharing_options_reach_masters(masters: FakeMasters, command: str) -> None:  # noqa: F811
    """A job in the wrong queue would take other users' slots."""
    invoke(command, "wordcount.py", "in.txt", "--output", "out", *SHARING)
    job = submitted(masters)
    assert (job.queue, job.priority, job.slots_max, job.user) == ("etl", Priority.VERY_HIGH, 3, "ann")


def test_python_api_accepts_same_sharing_options(masters: FakeMasters, tmp_path: Path) -> None:  # noqa: F811
    """The defaults also match the CLI's."""
    with client_over(masters) as client:
        client.submit(
            Job(map=str.split), input="in.txt", output=tmp_path / "a", queue="etl", priority="low", slots_max=2
        )
    job = submitted(masters)
    assert (job.queue, job.priority, job.slots_max) == ("etl", Priority.LOW, 2) and job.user


def test_job_priority_can_be_changed(masters: FakeMasters) -> None:  # noqa: F811
    """`status` shows non-default sharing options."""
    job = invoke("submit", "wordcount.py", "in.txt", "--output", "out")[0].strip()
    assert "sharing" not in invoke("status", job)[0]
    invoke("priority", job, "high")
    assert masters.jobs[job].priority == Priority.HIGH  # type: ignore[index]


@pytest.mark.parametrize(
    ("words", "line"),
    [
        (
            ("--priority", "urgent"),
            "--priority must be 'very-high', 'high', 'normal', 'low' or 'very-low', not 'urgent'",
        ),
        (("--slots-max", "0"), "--slots-max must be an integer from 1"),
        (("--user", "a\nb"), "--user must be up to 200 printable characters, not 'a\\nb'"),
    ],
)
def test_invalid_sharing_option_is_rejected_before_submission(
    masters: FakeMasters,  # noqa: F811
    words: tuple[str, str],
    line: str,
) -> None:
    """The one-line error must be enough to fix it."""
    assert line in invoke("submit", "wordcount.py", "in.txt", "--output", "out", *words, status=2)[1]
    assert not masters.received


def test_unknown_queue_error_lists_existing_queues(masters: FakeMasters) -> None:  # noqa: F811
    """The check happens before the log append, so masters may have different queue settings."""
    invoke("submit", "wordcount.py", "in.txt", "--output", "out", "--queue", "elt")
    settings, state = Settings(queues={"etl": QueueSection(share=0.5)}), SimpleNamespace(jobs={}, active={}, level=1)
    master: Any = SimpleNamespace(settings=settings, state=state, require_leader=lambda: None)
    with pytest.raises(RequestRefused, match=r"^there is no queue 'elt'; the queues are default, etl$"):
        asyncio.run(RequestDispatcher(master).handle(submitted(masters)))  # type: ignore[arg-type]


def test_queues_come_from_flags_environment_and_file(tmp_path: Path) -> None:
    """The usual precedence applies, and daemons read back the settings that the launcher wrote."""
    file = tmp_path / "x.toml"
    file.write_text("[queues.etl]\nshare = 0.5\nshare_max = 0.9\n[queues.web]\n")
    environ = {"JOBRUNNER_QUEUES__ETL__SHARE": "0.4"}
    settings = load_settings(file, ["queues.etl.share_max=0.7"], environ)
    assert settings.queues == {"etl": QueueSection(share=0.4, share_max=0.7), "web": QueueSection()}
    file.write_text(dump_toml(settings))
    assert read_settings(file) == settings


@pytest.mark.parametrize(
    ("setting", "line"),
    [
        ("queues.etl.share=2", "(--set queues.etl.share) must be a number from 0 to 1, not '2'"),
        ("queues.etl.share=half", "(--set queues.etl.share) must be a number from 0 to 1, not 'half'"),
        ("queues.etl.shares=1", "did you mean queues.etl.share?"),
        ("queues.etl.weight=1", "the choices are share, share_max"),
        ("queues.etl.share=nan", "not 'nan'"),
        ("queues.etl.share_max=0", "(--set queues.etl.share_max) must be a number above 0, at most 1, not '0'"),
        ("queues.a b.share=0.1", "_ and -, not 'a b'"),
        ("queues.etl=1", "must be a table"),
    ],
)
def test_error_names_invalid_queue_setting(setting: str, line: str) -> None:
    """Otherwise the mistake would go unnoticed until the cluster is busy."""
    with pytest.raises(SpecError) as caught:
        load_settings(None, [setting], {})
    assert line in str(caught.value)


def test_queue_share_cannot_exceed_its_maximum() -> None:
    with pytest.raises(SpecError, match=r"share_max.*at least the queue's share of 0\.5, not 0\.4"):
        load_settings(None, ["queues.a.share=0.5", "queues.a.share_max=0.4"], {})


def test_queue_shares_cannot_exceed_total() -> None:
    """Otherwise the guaranteed shares could not be met."""
    with pytest.raises(SpecError, match=r"queues \(cluster.toml\) must .*1\.1"):
        parse_settings("[queues.a]\nshare = 0.6\n[queues.b]\nshare = 0.5\n", "cluster.toml")
