"""A task has the configuration and the command line of the user's own program."""

import os
import re
import subprocess
import sys
from textwrap import dedent

import pytest

from jobrunner.testing import LocalCluster
from tests.integration.e2e.test_env import with_inflated
from tests.support.clusters.crash_cluster import LONG_LEASES

SUNDAY = "calendar.setfirstweekday(calendar.SUNDAY)"
PRINT_FIRST_DAY = "print(jr.from_items([0]).map(lambda _: int(calendar.firstweekday())).collect(cluster=CLUSTER))"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("program") / "cluster"
    with LocalCluster(masters=1, workers=1, slots=1, directory=directory, settings=LONG_LEASES) as made:
        yield made


@pytest.fixture
def python(cluster, tmp_path):
    """Run a script with these arguments."""

    def run(script, *arguments):
        header = f"import calendar, sys\nimport jobrunner as jr\nCLUSTER = {str(cluster.directory)!r}\n"
        (tmp_path / "script.py").write_text(header + dedent(script))
        command = [sys.executable, "script.py", *arguments]
        environment = {**os.environ, "XDG_CACHE_HOME": str(tmp_path / "cache")}
        return subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)

    return run


def printed(done):
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


# --- configuration ----------------------------------------------------------------------------------------------------


def test_script_without_a_guard_is_refused_unless_it_runs_inline(python):
    done = python(f"{SUNDAY}\n{PRINT_FIRST_DAY.replace('cluster=CLUSTER', 'inline=True')}\n{PRINT_FIRST_DAY}")
    assert done.stdout == "[6]\n"
    assert "script.py, line 4: calendar.setfirstweekday would not apply in tasks" in done.stderr
    assert "main guard" in done.stderr.splitlines()[-1]


def test_guard_may_have_further_conditions(python):
    assert (
        printed(python(f"{SUNDAY}\nif __name__ == '__main__' and len(sys.argv) > 1: {PRINT_FIRST_DAY}", "a")) == "[6]"
    )


def test_script_configures_the_job_of_another_module(python, tmp_path):
    (tmp_path / "flow.py").write_text(f"import calendar, jobrunner as jr\ndef run(CLUSTER): {PRINT_FIRST_DAY}")
    assert printed(python(f"import flow\n{SUNDAY}\nif __name__ == '__main__': flow.run(CLUSTER)")) == "[6]"
    assert "main guard" in python(f"import flow\n{SUNDAY}\nflow.run(CLUSTER)").stderr


@pytest.mark.parametrize(
    ("guard", "how"), [("__name__ == '__main__'", "imported by workers"), ("True", "sent by value")]
)
def test_explain_says_how_the_script_ships(python, guard, how):
    lines = printed(python(f"if {guard}: print(jr.from_items([0]).map(lambda row: row).explain())")).splitlines()
    assert lines[-1].startswith(f"code: script.py is {how}")


@pytest.fixture
def resume(python, tmp_path):
    """Let the second of two tasks fail, mend its input, and return the values of the resumed run."""

    def run(first, second):
        (tmp_path / "in").mkdir()
        (tmp_path / "in/a").write_text("111\n")
        (tmp_path / "in/b").write_text("x\n")
        assert "ValueError" in python(*first).stderr
        (tmp_path / "in/b").write_text("2\n")
        return printed(python(*second))

    return run


def resumed_script(seen, otherwise="pass"):
    return f"""
        def convert(line):
            return {{"number": int(line), "seen": {seen}}}

        if __name__ == "__main__":
            jr.read_text("in").map(convert).write_json("out", mappers=2, resume=True, cluster=CLUSTER)
            print([row["seen"] for row in jr.open_output("out")])
        else:
            {otherwise}
    """


def test_resume_notices_an_edit_in_the_else_of_a_guard(resume):
    scripts = [resumed_script("calendar.firstweekday()", f"calendar.setfirstweekday({day})") for day in (1, 2)]
    assert resume([scripts[0]], [scripts[1]]) == "[2, 2]"


# --- arguments --------------------------------------------------------------------------------------------------------

OPTIONS = """
    import argparse, functools

    @functools.cache
    def options():
        parser = argparse.ArgumentParser()
        parser.add_argument("--rate", required=True)
        return parser.parse_args()
"""


@pytest.mark.parametrize("guard", ["__name__ == '__main__'", "True"])
@pytest.mark.parametrize("arguments", [[], ["--dry-run", "", "caf\udce9"]])
def test_tasks_see_the_command_line(python, guard, arguments):
    job = "jr.from_items([0]).map(lambda _: ascii([sys.argv, words])).collect(cluster=CLUSTER)"
    done = python(f"from sys import argv as words\nif {guard}: print(*{job})", *arguments)
    assert printed(done) == ascii([["script.py", *arguments]] * 2)


def test_import_and_functions_can_parse_arguments(python):
    script = f"""{OPTIONS}
    RATE = options().rate
    if __name__ == "__main__":
        print(jr.from_items([0]).map(lambda _: RATE + options().rate).collect(cluster=CLUSTER))
    """
    assert printed(python(script, "--rate", "7")) == "['77']"


@pytest.mark.parametrize("seen", ["sys.argv[2]", "parser.parse_args().rate"])
def test_resume_compares_the_arguments_for_a_function_that_reads_them(resume, seen):
    parser = "        import argparse; parser = argparse.ArgumentParser(); parser.add_argument('--rate')"
    script = parser + resumed_script(seen)
    assert resume([script, "--rate", "1"], [script, "--rate", "2"]) == "['2', '2']"


@pytest.mark.parametrize(("reads", "second"), [("None", "--resume"), ("sys.argv", "--first")])
def test_resume_otherwise_reuses_the_finished_task(resume, tmp_path, reads, second):
    log = f"open({str(tmp_path / 'calls')!r}, 'a', buffering=1)"
    script = resumed_script(f"print(line, bool({reads}), file={log})")
    resume([script, "--first"], [script, second])
    assert (tmp_path / "calls").read_text().count("111") == 1


def test_arguments_are_in_no_log_backup_or_job_id(python, cluster, tmp_path):
    script = f"""
        import subprocess
        from sys import argv

        def back_up(path):
            subprocess.run([sys.executable, "-m", "jobrunner", "masters", "backup", path, "--dir", CLUSTER], check=True)
            return {{"letters": len(argv[1])}}

        if __name__ == "__main__":
            rows = jr.from_items([{str(tmp_path / "backup")!r}]).map(back_up)
            rows.write_json("out", cluster=CLUSTER, job_id="once")
            print(list(jr.open_output("out")))
    """
    # The command for *Run again* keeps only arguments that do not look like secrets.
    secret = "q7GxT2mPz9LwK4vRb8NsYd3H"
    assert printed(python(script, secret)) == str([{"letters": len(secret)}])
    for file in [tmp_path / "backup", *cluster.directory.glob("jobs/**/*"), *cluster.directory.glob("master-*/**/*")]:
        if file.is_file() and "blobs" not in file.parts:
            assert not any(secret.encode() in data for data in with_inflated(file.read_bytes())), file

    repeated = python(script, "another")
    assert repeated.returncode == 0
    assert "code" not in repeated.stderr


def test_replay_refuses_a_function_that_needs_the_arguments(python, cluster):
    failed = python("jr.from_items([0]).map(lambda _: int(sys.argv[1])).collect(cluster=CLUSTER)", "x")
    attempt = re.search(r"jobrunner replay (\S+)", failed.stderr)[1]
    command = [sys.executable, "-m", "jobrunner", "replay", attempt, "--dir", cluster.directory]
    replayed = subprocess.run(command, capture_output=True, text=True, check=False)
    assert replayed.returncode != 0
    assert "read sys.argv, which neither a backup nor a finished job keeps" in replayed.stderr
