"""A resumed run takes no work that the user has discarded, and does not pay again for what it has announced."""

import os
import re
from pathlib import Path

import pytest

from jobrunner.client.remote.work_collector import WorkCollector
from jobrunner.engine.planner.plan import encode_plan
from jobrunner.engine.resume import records, upgrades
from jobrunner.support.errors import SpecError
from tests.support.inline.resumable import project  # noqa: F401 - a fixture

# ruff: noqa: F811

# The service's answer is the target of a link, which no fingerprint sees. It is down for the line that `outage` names.
FLOW = """
    import os
    from functools import partial
    from pathlib import Path

    import jobrunner as jr

    {setup}

    def ask(line):
        if os.readlink("outage") == line:
            raise jr.NonRetryableError("the service is down")
        with open("calls", "a") as log:
            log.write(".")
        return {{"answer": os.readlink("service"), "extra": str({extra})}}

    job = jr.read_text("in"){steps}.to_job("jsonl", {options})
"""
LINES = 12
UNFINISHED = 3  # The lines of the last file, before which `interrupt` stops a run.


@pytest.fixture(autouse=True)
def service(project):
    link("service", "old")
    link("outage", "none")


def link(name, target):
    Path(name).unlink(missing_ok=True)
    os.symlink(target, name)


def write(project, *, setup="", extra="0", steps=".map(ask, expensive=True)", options=""):
    project.write("flow.py", FLOW.format(setup=setup, extra=extra, steps=steps, options=options))


def interrupt(project, line="a 3", **options):
    link("outage", line)
    assert "the service is down" in str(project.run(mappers=4, **options).error)
    link("outage", "none")


def resume(project, **options):
    """Return the outcome of a resumed run, and its number of calls."""
    Path("calls").write_text("")
    return project.run(resume=True, mappers=4, **options), Path("calls").stat().st_size


@pytest.mark.parametrize("checkpoint", [None, "checkpoints"])
@pytest.mark.parametrize("steps", [".map(ask)", ".repartition(4).map(ask, expensive=True)"])
def test_fresh_run_discards_earlier_answers_with_its_first_task(project, steps, checkpoint):
    write(project, steps=steps)
    options = {"checkpoint": checkpoint, "settings": {"resume.bytes_max": 0} if checkpoint else None}
    project.run(mappers=4, **options)
    link("service", "new")
    interrupt(project, "c 23", **options)
    outcome, calls = resume(project, **options)
    assert [row["answer"] for row in outcome.records] == ["new"] * LINES
    assert calls < LINES


def test_fresh_run_that_has_not_reached_the_answers_spares_them(project):
    write(project, steps=".sort().map(ask, expensive=True)")
    project.run(mappers=4)
    interrupt(project, "a 0")
    outcome, calls = resume(project)
    assert (len(outcome.records), calls) == (LINES, 0)


@pytest.mark.parametrize(
    ("before", "after", "calls"),
    [
        ({"REGION": "north"}, {"REGION": "north"}, UNFINISHED),
        ({"REGION": "north"}, {"REGION": "south"}, LINES),
        ({"REGION": "north"}, {}, LINES),
        ({}, {"REGION": None}, LINES),
        ({"EOS_TOKEN": "<|endoftext|>"}, {"EOS_TOKEN": "<|end_of_turn|>"}, LINES),
        ({"API_KEY": "test"}, {"API_KEY": "key-of-ann"}, LINES),
        ({"API_KEY": "key-of-ann"}, {"API_KEY": "key-of-bob", "PGPASSWORD": "forgotten"}, UNFINISHED),
    ],
)
def test_env_is_compared_whoever_reads_it_apart_from_credentials(project, caplog, before, after, calls):
    write(project, options=f"env={before}")
    interrupt(project)
    write(project, options=f"env={after}")
    outcome, made = resume(project)
    assert (outcome.error, made) == (None, calls)
    assert ("the credential API_KEY has changed" in caplog.text) == ("PGPASSWORD" in after)

    digests = records.env_digests(before, outcome.plan.resume.lineage).values()
    assert not any(f'"{digest}"'.encode() in encode_plan(outcome.plan) for digest in digests)


def test_fingerprint_does_not_depend_on_whether_there_are_credentials(project, monkeypatch):
    write(project)
    with monkeypatch.context() as patch:
        patch.setattr("jobrunner.engine.resume.submitter.job_fingerprints.credentials_in", lambda *_: [])
        interrupt(project)
    monkeypatch.setenv("SHOP_API_KEY", "key-of-ann")
    assert resume(project)[1] == UNFINISHED


def test_env_that_an_earlier_release_has_not_recorded_stops_the_run(project, monkeypatch):
    write(project, options="env={'REGION': 'north'}")
    values = upgrades.release_values() | {upgrades.RELEASE: "0.2.0"}
    with monkeypatch.context() as patch:
        patch.setattr(upgrades, "release_values", lambda: values)
        patch.setattr(records, "env_digests", lambda env, lineage: {})
        interrupt(project)
    with pytest.raises(SpecError, match="not recorded the values of env="):
        resume(project)
    assert resume(project, ignore_code_changes=True)[1] == UNFINISHED


@pytest.mark.parametrize(
    ("parts", "calls"),
    [
        ({"extra": "os.environ['SHOP_API_KEY'] > ''"}, UNFINISHED),
        (
            {"setup": "HEADERS = {'Authorization': 'Bearer ' + os.environ['SHOP_API_KEY']}", "extra": "len(HEADERS)"},
            UNFINISHED,
        ),
        ({"setup": "KEYS = {os.environb[b'SHOP_API_KEY']}", "extra": "len(KEYS)"}, UNFINISHED),
        ({"steps": ".map(partial(lambda key, line: ask(line), os.environ['SHOP_API_KEY']))"}, UNFINISHED),
        ({"steps": ".map(ask).filter(jr.col('answer') != os.environ['SHOP_API_KEY'])"}, LINES),
    ],
)
def test_new_credential_is_no_new_program_unless_rows_are_compared_with_it(project, monkeypatch, parts, calls):
    write(project, **parts)
    monkeypatch.setenv("SHOP_API_KEY", "key-of-ann")
    interrupt(project)
    monkeypatch.setenv("SHOP_API_KEY", "longer-key-of-bob")
    outcome, made = resume(project)
    assert (outcome.error, made) == (None, calls)


@pytest.mark.parametrize(
    ("test", "name"),
    [
        ("Path('rate.txt').exists()", "rate.txt"),
        ("os.path.isfile(os.path.join('settings', 'rate.yaml'))", "settings/rate.yaml"),
        ("(Path(__file__).parent / 'rate.toml').is_file()", "rate.toml"),
    ],
)
def test_file_that_has_appeared_repeats_the_tasks_that_missed_it(project, test, name):
    project.write("settings/other", "")
    write(project, extra=test, steps=".map(ask)")
    interrupt(project)
    project.write("settings/other", "changed")
    assert resume(project)[1] == UNFINISHED
    project.write(name, "2")
    assert {row["extra"] for row in resume(project)[0].records} == {"True"}


@pytest.mark.parametrize(
    ("parts", "calls"),
    [
        ({"extra": "[numpy.size({'results': 1}['results']), {}.get('results'), dict(results=1)]"}, UNFINISHED),
        ({"extra": "[numpy.size(results) for results in ['results' in line]]"}, UNFINISHED),
        (
            {
                "extra": "numpy.pi",
                "steps": ".map(ask).select(results=jr.col('answer')).filter(jr.col('results') != '')",
            },
            UNFINISHED,
        ),
        ({"extra": "numpy.size({'results': 'results'}['results'])"}, LINES),
    ],
)
def test_name_of_a_field_is_no_directory(project, parts, calls):
    project.write("results/chart.svg", "")
    write(project, setup="import numpy", **{"steps": ".map(ask)"} | parts)
    interrupt(project)
    project.write("results/chart.svg", "<svg/>")
    assert resume(project)[1] == calls


@pytest.mark.parametrize("has_new_first_task", [False, True])
def test_announced_work_that_is_unusable_stops_one_run_before_its_first_call(project, has_new_first_task):
    project.write("prompt", "short")
    write(project, extra="Path('prompt').read_text()")
    interrupt(project)
    project.write("prompt", "long")
    if has_new_first_task:
        project.write("in/0.txt", "x 1\ny 2\nz 3\n")

    stopped, calls = resume(project)
    assert "the file 'prompt' changed" in str(stopped.error)
    assert calls == 0
    assert [row["extra"] for row in resume(project)[0].records] == ["long"] * LINES
    assert resume(project)[1] == 0


def test_error_rate_is_that_of_the_whole_stage(project):
    write(project, extra="1 / (line != 'a 0')", steps=".map(ask, expensive=True, on_error='skip')")
    interrupt(project, "a 1", max_error_rate=0.1)
    outcome, calls = resume(project, max_error_rate=0.1)
    assert (len(outcome.records), calls) == (LINES - 1, LINES - 3)


def test_run_without_earlier_work_does_not_warn(project, caplog):
    write(project)
    project.plan(resume=True)
    assert not caplog.text


def test_helpers_of_an_edited_function_are_not_counted_as_its_tasks(project, caplog):
    setup = "def first(key, rows): return {'n': len(min(row['line'] for row in rows))}"
    steps = ".map(lambda line: {'line': line}).groupby('line').map_groups(first, sort_by='line').sort('n')"
    write(project, setup=setup, steps=steps)
    project.run()
    project.edit("min(row", "max(row")
    project.plan(resume=True)
    lines = [line for line in caplog.messages if "(first)" in line]
    assert lines and all(": 0 of " in line for line in lines), caplog.text


def test_gc_shows_sizes(project, monkeypatch):
    write(project, extra="os.urandom(50_000).hex()", steps=".map(ask)")
    project.run()
    resume(project)
    monkeypatch.setattr("jobrunner.client.remote.work_collector.cache_store", lambda: project.store)
    (line,) = WorkCollector(output=None, checkpoint=None).collect(delete=False, warn=print)
    assert re.search(r", 1,200,\d+ bytes$", line)
