"""`env=` passes variables to tasks as secrets, and a task that needs another variable of the submitter fails."""

import os
import subprocess
import sys
import zlib
from contextlib import suppress
from textwrap import dedent

import pytest

import jobrunner as jr
from jobrunner.testing import LocalCluster
from tests.support.clusters.crash_cluster import LONG_LEASES

# Jobs ship the source of this module, which therefore must not have the value.
SECRET = "1744-drahcro-mulp"[::-1]


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    return tmp_path_factory.mktemp("env") / "cluster"


@pytest.fixture(scope="module")
def cluster(directory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("REGION", "of the worker")
        with LocalCluster(masters=1, workers=1, slots=1, directory=directory, settings=LONG_LEASES) as made:
            patch.undo()
            yield made


@pytest.fixture
def python(cluster, directory, tmp_path):
    """Write job.py, and run Python in a shell that has FACTOR and PHRASE, unlike the workers."""

    def run(script, *arguments):
        header = f"import os, sys\nimport jobrunner as jr\nCLUSTER = {str(directory)!r}\n"
        (tmp_path / "job.py").write_text(header + dedent(script))
        environment = {**os.environ, "FACTOR": "3", "PHRASE": SECRET}
        command = [sys.executable, *(arguments or ["job.py"])]
        return subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)

    return run


def read_variables(_):
    return [os.getenv(name.upper()) for name in ("factor", "region")]


@pytest.mark.parametrize("place", ["cluster", "inline", "local"])
def test_variables_are_passed_set_and_removed(cluster, monkeypatch, place):
    options = {"cluster": {"cluster": cluster}, "inline": {"inline": True}, "local": {"slots": 1, "masters": 1}}[place]
    monkeypatch.setenv("FACTOR", "3")
    monkeypatch.setenv("REGION", "north")
    seen = jr.from_items([0]).map(read_variables)

    assert seen.collect(env=["FACTOR", "REGION"], **options) == [["3", "north"]]
    with jr.configure(env={"FACTOR": "4", "REGION": None}):
        assert seen.collect(**options) == [["4", None]]
    assert read_variables(0) == ["3", "north"]


@pytest.mark.parametrize(
    ("caught", "options"),
    [("KeyError", ""), ("KeyError", "on_error='skip'"), ("KeyError", "timeout=60"), ("Exception", "")],
)
def test_lookup_of_a_variable_that_the_worker_lacks_fails(python, caught, options):
    done = python(f"""
        def look_up(name):
            try:
                return os.environ[name]
            except {caught}:
                return "1"

        if __name__ == "__main__":
            jr.from_items(["HOME", "FACTOR"]).map(look_up, {options}).collect(cluster=CLUSTER)
    """)
    assert done.returncode and 'env=["FACTOR"]' in done.stderr


def test_variable_that_the_program_sets_is_not_replaced_by_the_workers(python):
    done = python("""
        if __name__ == "__main__":
            os.environ["REGION"] = "north"
            jr.from_items([0]).map(lambda _: os.environ["REGION"]).collect(cluster=CLUSTER)
    """)
    assert "another value" in done.stderr and 'env=["REGION"]' in done.stderr


@pytest.mark.parametrize(
    ("top", "is_right"),
    [
        ('FACTOR = int(os.getenv("FACTOR", "1"))', True),
        ('FACTOR = int(os.environ["FACTOR"])', False),
        ('import socket; FACTOR = socket.socket(); os.getenv("FACTOR")', False),
    ],
)
def test_lookup_at_import_fails_only_if_the_submitters_globals_cannot_make_up_for_it(python, top, is_right):
    done = python(f"""
        {top}
        if __name__ == "__main__":
            print(jr.from_items([2]).map(lambda number: number * FACTOR).collect(cluster=CLUSTER))
    """)
    assert done.stdout == "[6]\n" if is_right else 'env=["FACTOR"]' in done.stderr


def test_values_are_in_no_log_status_or_backup(python, directory, tmp_path):
    script = """
        import subprocess, time
        COPY = os.environ["PHRASE"]
        print("at import", COPY)

        def leak(line):
            subprocess.run([sys.executable, "-m", "jobrunner", "masters", "backup", line, "--dir", CLUSTER], check=True)
            print("in two writes", COPY[:8], end="", flush=True)
            time.sleep(0.1)
            print(COPY[8:])
            raise jr.NonRetryableError(f"rejected {os.environ['PHRASE']}")

        job = jr.Job(map=leak)
    """
    backup = tmp_path / "backup"
    (tmp_path / "in").write_text(f"{backup}\n")
    command = ("-m", "jobrunner", "run", "job.py", "in", "--output", "out", "--dir", str(directory), "--env", "PHRASE")
    done = python(script, *command)

    assert "rejected ***" in done.stderr
    assert "in two writes ***\n" in [log.read_text().splitlines(True)[-1] for log in directory.glob("jobs/**/stdout")]
    for file in [backup, *directory.glob("jobs/**/*"), *directory.glob("master-*/**/*")]:
        if file.is_file() and "blobs" not in file.parts and len(file.name) != 64:
            assert not any(SECRET.encode() in data for data in with_inflated(file.read_bytes())), file


def with_inflated(data):
    """Yield the data, and the content of each zlib stream in it."""
    yield data
    start = -1
    while (start := data.find(b"\x78\x01", start + 1)) >= 0:
        with suppress(zlib.error):
            yield zlib.decompressobj().decompress(data[start:])


@pytest.mark.parametrize("env", ["FACTOR", [f"PHRASE={SECRET}"], {"PHRASE": SECRET.encode()}, ["NOT_SET_ANYWHERE"]])
def test_invalid_env_is_refused_without_showing_a_value(env):
    with pytest.raises(jr.SpecError, match="env") as raised:
        jr.from_items([0]).map(read_variables).collect(env=env, inline=True)
    assert SECRET not in str(raised.value)


def count_refusals(user):
    jr.counter(f"403 for {user}").add()
    jr.counter(f"403 for {os.environ[user]}").add()
    return {"user": user}


@pytest.mark.parametrize("place", ["cluster", "timeout", "inline"])
def test_names_of_counters_are_masked(cluster, place, tmp_path):
    options = {"inline": True} if place == "inline" else {"cluster": cluster}
    users = jr.from_items(["ANN", "BOB"]).map(count_refusals, timeout=60 if place == "timeout" else None)
    env = {"ANN": SECRET, "BOB": SECRET.upper(), "UNIT": "records"}
    result = users.write_json(tmp_path / "out", env=env, mappers=1, **options)

    refusals = {name: count for name, count in result.counters.items() if name.startswith("403")}
    assert refusals == {"403 for ***": 2, "403 for ANN": 1, "403 for BOB": 1}
    assert result.counters["input.records"] == 2
    assert SECRET not in (tmp_path / "out/_SUCCESS").read_text()
