"""Streaming command lines, run in this process. The long tests compare with real Hadoop."""

import gzip
import logging
import shlex
import subprocess
import sys
from pathlib import Path

import fsspec
import pytest

import jobrunner as jr
from jobrunner import Job
from jobrunner.compat.command_line import CommandLine
from jobrunner.compat.java_classes import java_double
from jobrunner.compat.steps import SideFiles
from jobrunner.compat.streaming import streaming_job
from jobrunner.support.errors import SpecError, TaskError
from jobrunner.testing import run_inline

COMPARATOR = "-D mapred.output.key.comparator.class=org.apache.hadoop.mapred.lib.KeyFieldBasedComparator"


def job_of(options: str) -> Job:
    with SideFiles() as files:
        return streaming_job(CommandLine.parse(["-input", "in", *shlex.split(options)]), files, runs_here=True)


def run(options: str, lines: list[str], counters: dict[str, int] | None = None) -> list[str]:
    pairs = run_inline(job_of(options), [f"{line}\n" for line in lines], reducers=1, counters=counters)
    return [line.decode() for line, _ in pairs]


def test_key_fields_are_rejoined_with_a_tab() -> None:
    options = "-mapper cat -D stream.map.output.field.separator=:: -D stream.num.map.output.key.fields=2"
    assert run(options, ["b::c", "a:::b::c::d", "a"]) == ["a\t", "a:::b\tc::d", "b::c\t"]


def test_combiner_keeps_secondary_sort() -> None:
    options = "-mapper cat -combiner cat -reducer cat -D stream.num.map.output.key.fields=2"
    assert run(options, [f"k\t{number}\tv" for number in (1, 3, 5, 2, 4)]) == [f"k\t{n}\tv" for n in range(1, 6)]


def test_keys_that_compare_equal_are_sorted_by_bytes() -> None:
    options = f"-mapper cat -reducer cat {COMPARATOR} -D mapred.text.key.comparator.options=-n"
    assert run(options, ["1.50\ta", " 3\tb", "1.5\tc", "1.50\td"]) == ["1.5\tc", "1.50\ta", "1.50\td", " 3\tb"]


def test_aggregate_sums_do_not_wrap() -> None:
    lines = [f"LongValueSum:a:b\t{2**62}"] * 2 + ["DoubleValueSum:c\t1e7"]
    assert run("-mapper cat -reducer aggregate", lines) == ["c\t1.0E7", f"a:b\t{2**63}"]


def test_reporter_lines_become_counters(capsys: pytest.CaptureFixture[str]) -> None:
    script = "echo reporter:counter:g,n,2; echo reporter:status:busy; echo reporter:counter:bad; printf note"
    run(f"-mapper \"sh -c '({script}) >&2'\"", ["a", "b"], counters := {})
    assert counters == {"g/n": 4}
    assert capsys.readouterr().err == "reporter:counter:bad\nnote\n" * 2


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("-mapper \"sh -c 'echo no disk >&2; exit 3'\"", "mapper .* status 3.* no disk"),
        ("-mapper cat -reducer \"sh -c 'kill -9 $$'\" -D stream.non.zero.exit.is.failure=false", "reducer .* signal 9"),
        ("-mapper cat -combiner false", "combiner `false`"),
        ("-mapper cat -reducer aggregate", "key b'a'"),
        ("-mapper \"sh -c 'cat > ${mapred_work_output_dir:?}/extra'\"", "mapreduce_task_output_dir.* 'extra'"),
    ],
)
def test_failure_names_the_program(options: str, message: str) -> None:
    with pytest.raises(TaskError, match=message):
        run(options, ["a"])


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ("-maper cat", "mapper"),
        ("-mapper", "-mapper"),
        ("-mapper wc -l", "-l"),
        ("-mapper cat -mapper wc", "wc"),
        ("-mapper no-such-program", "no-such-program"),
        ("-mapper com.example.Mapper", "Java class"),
        ("-reducer cat", "-mapper cat"),
        ("-mapper cat -file missing", "missing"),
        ("-mapper cat -numReduceTasks -1", "-1"),
        ("-mapper cat -io typedbytes", "typedbytes"),
        ("-mapper cat -D stream.map.output=rawbytes", "rawbytes"),
        ("-mapper cat -inputreader StreamXmlRecord", "-inputreader"),
        ("-mapper cat -inputformat com.example.TextInputFormat", "com.example"),
        ("-mapper cat -outputformat org.apache.hadoop.mapred.lib.MultipleTextOutputFormat", "Multiple"),
        ("-mapper cat -partitioner org.apache.hadoop.mapred.lib.TotalOrderPartitioner", "TotalOrder"),
        ("-mapper cat -fs hdfs://host", "hdfs://host"),
        ("-mapper cat -D mapred.output.value.groupfn.class=x", "groupfn"),
        ("-mapper cat -D mapreduce.map.failures.maxpercent=5", "maxpercent"),
        ("-mapper cat -D mapreduce.map.skip.maxrecords=1", "skip"),
        ("-mapper cat -D mapreduce.input.linerecordreader.line.maxlength=9", "maxlength"),
        ("-mapper cat -D mapred.output.compress=true -D mapred.output.compression.codec=Lz4Codec", "Lz4Codec"),
        ("-mapper cat -D home=/user/${user.name}", "user.name"),
        ("-mapper cat -D a=${env.HOME} -D b=${a}", "env.HOME"),
        (f"-mapper cat {COMPARATOR} -D mapred.text.key.comparator.options=-k1,1g", "-k1,1g"),
    ],
)
def test_option_that_could_change_the_result_is_refused(options: str, named: str) -> None:
    with pytest.raises(SpecError, match=named):
        job_of(options)


@pytest.mark.parametrize("command", ["streaming -input in -mapper cat", "mrjob count.py in"])
def test_resume_is_refused_with_its_reason(command: str) -> None:
    words = [sys.executable, "-m", "jobrunner", *command.split(), "--resume"]
    done = subprocess.run(words, capture_output=True, check=False)
    assert done.returncode == 2 and b"--resume: not supported for Hadoop jobs" in done.stderr


def test_harmless_options_are_named_in_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING):
        job_of("-mapper cat -libjars a.jar -verbose -D mapreduce.map.memory.mb=1 -D my.own=1 -D mapred.reduce.tasks=2")
    assert [text.partition(": ")[2] for text in caplog.messages] == ["-libjars, -verbose, mapreduce.map.memory.mb"]


def test_configuration_file_precedes_options(tmp_path: Path) -> None:
    entry = "<property><name>{}</name><value>{}</value></property>".format
    (tmp_path / "c.xml").write_text(f"<configuration>{entry('a', 'x')}{entry('b', '${a}')}</configuration>")
    assert run(f"-D a=y -conf {tmp_path}/c.xml -mapper 'printenv b'", ["1"]) == ["y\t"] * 2


def test_references_are_expanded_recursively() -> None:
    """Undefined and cyclic ones stay, and so do those in Hadoop's own properties, which a site's -conf file may set."""
    options = "-D a=1 -D b=${a}x -D c=${b}y -D d=${d}${e} -D hadoop.tmp.dir=/tmp/${user.name} -mapper 'printenv c d'"
    assert set(run(options, ["1"])) == {"1xy\t", "${d}${e}\t"}


def test_input_lists_and_braces_are_expanded() -> None:
    line = CommandLine.parse(["-input", "a,s3a://b/{1,2}/x", "file:/c", "-input", "d"])
    assert line.inputs == ["a", "s3://b/1/x", "s3://b/2/x", "/c", "d"]


@pytest.mark.long
def test_front_ends_are_imported_only_when_used() -> None:
    code = (
        "import jobrunner.cli.app, jobrunner.client.launch.run, sys; jobrunner.cli.app.make_app(); "
        "assert not [name for name in sys.modules if name.startswith(('jobrunner.compat', 'mrjob'))]; "
        "import jobrunner.compat.streaming; assert not {'pyarrow', 'numpy'} & sys.modules.keys()"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


def parts_of(options: str, source: Path, output: Path) -> bytes:
    with SideFiles() as files:
        job = streaming_job(CommandLine.parse(["-input", str(source), *shlex.split(options)]), files)
        job.run(output=output, inline=True)
    return b"".join(map(Path.read_bytes, sorted(output.glob("part-*"))))


@pytest.mark.parametrize(
    ("name", "lines"),
    [
        ("bools", b"true\t0.5\nfalse\t-2.0\n"),
        ("doubles", b"(null)\t1.5\n(null)\t-0.25\n"),
        ("longs", b"-5\t00 01 ff\n4611686018427387904\t\n"),
    ],
)
def test_writables_have_their_java_text(name: str, lines: bytes, tmp_path: Path) -> None:
    source = Path(__file__).parents[2] / f"data/hadoop_files/{name}.seq"
    assert parts_of("-inputformat SequenceFileAsTextInputFormat -reducer NONE", source, tmp_path / "out") == lines


def test_doubles_that_are_not_finite_have_their_java_text() -> None:
    assert [java_double(float(text)) for text in ("nan", "inf", "-inf")] == ["NaN", "Infinity", "-Infinity"]


def test_selected_fields_are_written_as_a_sequence_file(tmp_path: Path) -> None:
    (tmp_path / "in").write_text("a\tb\tc\td\te\nf\n")
    options = "-mapper FieldSelectionMapReduce -jobconf map.output.key.value.fields.spec=2,0-1:3-"
    parts_of(f"{options} -outputformat SequenceFileOutputFormat", tmp_path / "in", tmp_path / "out")
    assert list(jr.open_output(tmp_path / "out", format="sequence")) == [("\tf\t", ""), ("c\ta\tb", "d\te")]


def test_remote_side_file_is_shipped_and_output_is_compressed(tmp_path: Path) -> None:
    (tmp_path / "in").write_text("a\n")
    fsspec.filesystem("memory").pipe(f"{tmp_path}/side", b"b\t1\n")
    options = f"-files memory://{tmp_path}/side -mapper 'cat side' -D mapred.output.compress=true"
    part = parts_of(f"{options} -D mapred.output.compression.codec=GzipCodec", tmp_path / "in", tmp_path / "out")
    assert gzip.decompress(part) == b"b\t1\n"


def test_timeout_and_speculation_can_be_disabled() -> None:
    settings = job_of("-mapper cat -D mapred.task.timeout=0 -D mapreduce.map.speculative=false")._graph.settings
    assert settings == {"attempt.timeout_ms": 1 << 40, "attempt.speculation_percent": 0}


def test_script_with_windows_line_ends_is_explained(tmp_path: Path) -> None:
    script = tmp_path / "map.sh"
    script.write_bytes(b"#!/bin/sh\r\ncat\r\n")
    with pytest.raises(TaskError, match=r"interpreter is missing.*sh\\r"):
        run(f"-file {script} -mapper {script}", ["a"])
