"""An unchanged Hadoop Streaming word count, with a mapper and a reducer in Python."""

import shlex
import sys

from benchmarks.jobs import text
from benchmarks.runner import peers
from benchmarks.runner.answers import lines_in_any_order
from benchmarks.runner.definition import CPUS, Benchmark, Side, Trial

_MAPPER = shlex.join([sys.executable, str(text.SCRIPTS / "mapper.py")])
_REDUCER = shlex.join([sys.executable, str(text.SCRIPTS / "reducer.py")])
_JOB = ("-mapper", _MAPPER, "-reducer", _REDUCER, "-numReduceTasks", CPUS)


def with_jobrunner(trial: Trial) -> None:
    peers.become_jobrunner("streaming", "-input", trial.data, "-output", trial.output, *_JOB)


def with_hadoop(trial: Trial) -> None:
    main_class = "org.apache.hadoop.streaming.HadoopStreaming"
    peers.become_hadoop(main_class, "-input", trial.data, "-output", trial.output, *_JOB)


def with_shell(trial: Trial) -> None:
    trial.output.mkdir()
    part = shlex.quote(str(trial.output / "part"))
    peers.become("sh", "-c", f"cat {shlex.join(trial.files)} | {_MAPPER} | LC_ALL=C sort | {_REDUCER} > {part}")


BENCHMARK = Benchmark(
    workloads=["wordcount"],
    sides=[
        Side("jobrunner", with_jobrunner),
        Side("Hadoop", with_hadoop, peers.HADOOP_STREAMING),
        Side("Shell pipeline", with_shell, peers.PLAIN_PYTHON),
    ],
    unit="MiB",
    size=32,
    tiny_size=1,
    generate=text.write_mib,
    answer=lines_in_any_order,
)
