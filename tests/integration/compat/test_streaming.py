"""Streaming jobs on a real cluster: failing programs, shipped files, and the deliberate differences from Hadoop."""

import re
import shlex
import subprocess
import sys
import zipfile
from pathlib import Path
from typing import Any

import pytest

from jobrunner import open_output
from jobrunner.compat.command_line import CommandLine
from jobrunner.compat.steps import SideFiles
from jobrunner.compat.streaming import streaming_job
from jobrunner.support.errors import TaskError
from jobrunner.support.system.portability.process_info import process_alive
from jobrunner.testing import LocalCluster
from jobrunner.testing.local import wait_until

ROOT = Path(__file__).parents[3]


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def run(cluster: LocalCluster, text: str, words: list[str], **options: Any) -> tuple[list[str], dict[str, int]]:
    """Return the parts and the counters."""
    Path("in").write_text(text)
    with SideFiles() as files:
        job = streaming_job(CommandLine.parse(["-input", "in", "-Dmapreduce.map.maxattempts=1", *words]), files)
        handle = cluster.client.submit(job, output="out", **options)
    counters = handle.wait().counters
    return [part.read_text() for part in sorted(Path("out").glob("part-*"))], counters


def programs_ended() -> bool:
    return not any(process_alive(int(pid)) for pid in Path("pids").read_text().split())


def test_tasks_share_a_process_but_not_their_programs_directory(cluster):
    mapper = "sh -c 'echo $PPID $(ls); touch left; cat > /dev/null'"
    parts, _ = run(cluster, "line\n" * 1_200, ["-mapper", mapper, "-numReduceTasks", "0"], mappers=12)

    feeders = [part.strip() for part in parts]
    assert len(feeders) == 12
    assert all(map(str.isdigit, feeders))
    assert len(set(feeders)) < 12


def test_example_runs_as_its_header_says(cluster: LocalCluster, tmp_path: Path) -> None:
    header = re.search(r"# jobrunner (.*)\\\n#(.*)", (ROOT / "examples/hadoop/total.sh").read_text())
    assert header is not None
    words = [*shlex.split(header[1] + header[2]), "-output", str(tmp_path / "out"), "--dir", str(cluster.directory)]
    subprocess.run([sys.executable, "-m", "jobrunner", *words], cwd=ROOT, check=True)
    totals: dict[str, int] = {}
    for log in (ROOT / "examples/data/access").iterdir():
        for fields in map(str.split, log.read_text().splitlines()):
            if len(fields) >= 10:
                totals[fields[8]] = totals.get(fields[8], 0) + int(fields[9].replace("-", "0"))
    assert list(open_output("out")) == [(status, str(total)) for status, total in sorted(totals.items())]


@pytest.mark.parametrize(
    ("script", "message"),
    [
        ("echo $$ > PIDS; sleep 600 & echo $! >> PIDS; wait", "hangs"),
        pytest.param("echo $$ > PIDS; exec >&- 2>&-; sleep 600", "hangs", marks=pytest.mark.extended),
        pytest.param("sleep 600 & echo $! > PIDS", "child processes", marks=pytest.mark.extended),
        ("sleep 600 > /dev/null 2>&1 & echo $! > PIDS", "child processes"),
    ],
)
def test_stuck_program_fails_and_is_killed(script: str, message: str, cluster: LocalCluster, tmp_path: Path) -> None:
    Path("stuck.sh").write_text("echo the last words >&2\n" + script.replace("PIDS", str(tmp_path / "pids")))
    with pytest.raises(TaskError, match=f"{message}.*the last words"):
        run(cluster, "a\n", ["-mapper", "stuck.sh", "-Dmapreduce.task.timeout=2000"])
    # A killed process needs a CPU to exit.
    wait_until(programs_ended, what="the end of the programs")
    assert not Path("out").exists()


def test_killed_job_ends_its_programs(cluster: LocalCluster, tmp_path: Path) -> None:
    """A program has its own process group, so the kill of the slot's group alone would miss it."""
    Path("in").write_text("a\n")
    Path("slow.sh").write_text(f"sleep 600 & echo $$ $! > pids; mv pids {tmp_path}; wait")
    with SideFiles() as files:
        job = streaming_job(CommandLine.parse(["-input", "in", "-mapper", "slow.sh"]), files)
        handle = cluster.client.submit(job, output="out")
    wait_until(lambda: Path("pids").exists() and Path("pids").read_text(), what="the start of the programs")
    handle.kill()
    wait_until(programs_ended, what="the end of the programs")


def test_tasks_have_private_directories_with_shipped_files(cluster: LocalCluster) -> None:
    Path("src").mkdir()
    Path("src/word").write_text("shipped")
    with zipfile.ZipFile("tools.jar", "w") as archive:
        archive.writestr("bin/map", '#!/bin/sh\ncat >> lines\necho "$(cat renamed) $(cat lines) $A"\n')
    words = [
        "-files",
        "src/word#renamed",
        "-archives",
        "tools.jar#tools",
        "-mapper",
        "tools/bin/map",
        "-cmdenv",
        "A=b c",
    ]
    parts, _ = run(cluster, "1\n2\n3\n", [*words, "-reducer", "NONE"], mappers=3)
    assert parts == [f"shipped {number} b c\t\n" for number in (1, 2, 3)]


def test_large_input_flows_through_every_program(cluster: LocalCluster) -> None:
    """Each pipe carries more than it can hold, and the mapper also fills stderr."""
    text = "".join(f"{number % 1000}\t{number}\n" for number in range(200_000))
    mapper = """awk '{ print; print "reporter:counter:lines,seen,1" > "/dev/stderr" }'"""
    parts, counters = run(cluster, text, ["-mapper", mapper, "-combiner", "cat", "-reducer", "cat"], mappers=2)
    assert parts[0].splitlines() == sorted(text.splitlines(), key=lambda line: line.split("\t")[0])
    assert [counters[name] for name in ("lines/seen", "input.records", "reduce.output_records")] == [200_000] * 3


def test_program_may_stop_reading(cluster: LocalCluster) -> None:
    assert run(cluster, "line\n" * 500_000, ["-mapper", "head -1"])[0] == ["line\t\n"]


def test_blank_first_line_is_one_task(cluster: LocalCluster) -> None:
    words = ["-inputformat", "NLineInputFormat", "-mapper", "cat", "-numReduceTasks", "0"]
    assert run(cluster, "\nb\nc\n", words)[0] == ["0\t\n", "1\tb\n", "3\tc\n"]


def test_delimited_records_are_read_once(cluster: LocalCluster) -> None:
    words = ["-Dtextinputformat.record.delimiter=\n\n", "-mapper", "cat", "-reducer", "NONE"]
    assert run(cluster, "aa\n\n\nbb\n\ncc", words, mappers=4)[0] == ["aa\t\n\t\nbb\t\ncc\t\n"]
