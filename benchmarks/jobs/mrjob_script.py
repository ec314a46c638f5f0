"""An unchanged mrjob word count, on jobrunner and on mrjob's local runner, which also uses all CPUs."""

import sys

from benchmarks.jobs import text
from benchmarks.runner import peers
from benchmarks.runner.answers import lines_in_any_order
from benchmarks.runner.definition import Benchmark, Side, Trial

_SCRIPT = text.SCRIPTS / "count_mrjob.py"


def with_jobrunner(trial: Trial) -> None:
    peers.become_jobrunner("mrjob", _SCRIPT, trial.data, "--output", trial.output, "--", "--no-conf")


def with_mrjob(trial: Trial) -> None:
    options = ["--runner", "local", "--no-conf", "--no-bootstrap-mrjob", "--output-dir", trial.output]
    peers.become(sys.executable, _SCRIPT, *options, trial.data)


BENCHMARK = Benchmark(
    workloads=["wordcount"],
    sides=[Side("jobrunner", with_jobrunner), Side("mrjob", with_mrjob, peers.MRJOB)],
    unit="MiB",
    size=64,
    tiny_size=1,
    generate=text.write_mib,
    answer=lines_in_any_order,
)
