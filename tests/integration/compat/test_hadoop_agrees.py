"""The same command lines and inputs give the same parts in real Hadoop Streaming and in jobrunner.

Hadoop does not define the order of a key's values, nor of its map tasks. Apart from that, parts must be identical.
The generated cases avoid the deliberate differences in docs/reference/migrating.md, which test_streaming.py checks.
"""

import bz2
import gzip
import os
import random
import shlex
import shutil
from itertools import groupby
from pathlib import Path

import msgspec
import pytest

from jobrunner.compat.command_line import CommandLine
from jobrunner.compat.steps import SideFiles
from jobrunner.compat.streaming import streaming_job
from jobrunner.support.errors import TaskError
from jobrunner.testing import LocalCluster
from tests.support.programs import hadoop

pytestmark = pytest.mark.skipif(not hadoop.is_available(), reason="needs java, javac and mvn")

LIB = "org.apache.hadoop.mapred.lib"
COMPARATOR = f"-D mapreduce.job.output.key.comparator.class={LIB}.KeyFieldBasedComparator"
PARTITIONER = f"-partitioner {LIB}.KeyFieldBasedPartitioner"
SEQUENCES = Path(__file__).parents[2] / "data/hadoop_files"
SUM = """awk -F'\\t' '$1 != k && NR > 1 { print k FS s; s = 0 } { k = $1; s += $2 } END { print k FS s }'"""
WORDS = """awk '{ for (i = 1; i <= NF; i++) print $i "\\t" 1 }'"""
TEXT = {"a": "the quick fox\nnaïve 日本 fox\n\nthe\tend".encode(), "b": b"\xef\xbb\xbfone\r\ntwo\rthe \xff\xfe fox\n"}
ODD_LINES = {"a": b"k\tv\tw\nk2\n\n\tv\nk3\t\n a \r\nx\ry\n\x00\t\x01\n\xe9\t\xff"}
AGGREGATES = "".join(
    f"{kind}:{name}\t{value}\n"
    for kind in ("LongValueSum", "LongValueMax", "longvaluemin", "DoubleValueSum", "StringValueMax", "StringValueMin",
                 "UniqValueCount", "ValueHistogram")
    for name, values in (("a", (1, 2, 2, 10)), ("z:1", (-5, 10000005)), ("é", (0,)))
    for value in values
) + "DoubleValueSum:s\t1e-4\nDoubleValueSum:t\t-12345678.5\nValueHistogram:h\tx\t3\nValueHistogram:h\ty\n"  # fmt: skip
VARIABLES = (
    "mapreduce_map_input_file map_input_file mapreduce_map_input_start mapreduce_map_input_length my_x_y COLOR "
    "mapreduce_task_ismap mapreduce_task_partition mapred_task_partition mapreduce_job_reduces mapreduce_job_name"
)


class Case(msgspec.Struct, frozen=True):
    """A command line without -input and -output. `key_fields` tab-separated fields of an output line have an order."""

    options: str
    files: dict[str, bytes]
    key_fields: int = 1
    fails: bool = False


def command(role: str, text: str) -> str:
    return f"-{role} {shlex.quote(text)}"


ENVIRONMENT = f"sh -c 'cat > /dev/null; printenv {VARIABLES}; true'"
FIXED = {
    "word count": Case(f"{command('mapper', WORDS)} {command('reducer', SUM)} -numReduceTasks 3", TEXT),
    "combiner": Case(
        f"{command('mapper', WORDS)} {command('combiner', SUM)} {command('reducer', SUM)} -numReduceTasks 2",
        {"a.gz": gzip.compress(TEXT["a"] * 9), "b.bz2": bz2.compress(b"the fox\n"), "_hidden": b"x\n"},
    ),
    "odd lines": Case("-mapper cat -reducer cat -numReduceTasks 2", ODD_LINES),
    "odd lines, no reducers": Case("-mapper cat -reducer NONE", ODD_LINES),
    "carriage returns from a program": Case("-mapper \"tr k '\\r'\"", ODD_LINES),
    "empty file": Case("-mapper 'wc -l' -numReduceTasks 0", {"a": b"", "b": b"x\ny"}),
    "empty partitions": Case("-mapper cat -reducer 'wc -l' -numReduceTasks 4", {"a": b"a\na\n"}),
    "aggregate": Case("-mapper cat -reducer aggregate -numReduceTasks 2", {"a": AGGREGATES.encode()}),
    "n lines": Case(
        f"-D mapred.line.input.format.linespermap=2 -inputformat {LIB}.NLineInputFormat -mapper cat -reducer NONE",
        {"a": b"one\ntwo\r\nthree\nfour\nfive", "b": b""},
    ),
    "key and value, no programs": Case(
        "-D mapreduce.input.keyvaluelinerecordreader.key.value.separator=, -inputformat KeyValueTextInputFormat "
        "-D mapred.output.key.class=org.apache.hadoop.io.Text -numReduceTasks 2",
        {"a": b"b,1,2\na\tx,3\nc\n,4\n"},
    ),
    "key separator above ASCII": Case(
        "-D key.value.separator.in.input.line=þ -inputformat KeyValueTextInputFormat -mapper cat",
        {"a": b"a\xfeb\n" + "cþé\n".encode()},
    ),
    "nested references": Case("-D a=1 -D b=${a}x -D c=${b}y${e} -mapper 'printenv c'", {"a": b""}),
    "input separators": Case(
        "-D stream.map.input.field.separator=: -D stream.reduce.input.field.separator=+ "
        "-D mapred.textoutputformat.separator=// -inputformat KeyValueTextInputFormat -mapper cat -reducer cat",
        ODD_LINES,
    ),
    "offsets": Case("-D stream.map.input.ignoreKey=false -mapper cat -reducer NONE", TEXT),
    "empty and blank separators": Case(
        "-D mapreduce.output.textoutputformat.separator= -D 'stream.map.output.field.separator= ' -mapper cat",
        {"a": b"b 1 2\na\n"},
    ),
    "record delimiter": Case(
        "-D textinputformat.record.delimiter=;; -D stream.map.input.ignoreKey=false -mapper cat -reducer NONE",
        {"a": b"a\nb;;;c;;;;d\n"},
    ),
    "environment": Case(
        f"-D my.x-y=1 -D mapred.job.name=n -cmdenv COLOR=a=b {command('mapper', ENVIRONMENT)} "
        + command("reducer", f"sh -c 'cat; printenv {VARIABLES}; true'"),
        {"a": b"abc\n"},
    ),
    "quoting": Case(
        command("mapper", """printf [%s]\\n $HOME a"b c"d '' 'e"f' g\\ h""") + " -reducer NONE", {"a": b""}
    ),
    "failure": Case("-mapper 'grep nothing' -D mapreduce.map.maxattempts=1", {"a": b"a\n"}, fails=True),
    "ignored failure": Case("-D stream.non.zero.exit.is.failure=false -mapper 'grep nothing'", {"a": b"a\n"}),
    "field selection": Case(
        "-D mapreduce.fieldsel.map.output.key.value.fields.spec=2,0-1:3- "
        "-D mapreduce.fieldsel.reduce.output.key.value.fields.spec=0:7,1- "
        "-D mapreduce.map.output.key.class=org.apache.hadoop.io.Text "
        "-D mapreduce.map.output.value.class=org.apache.hadoop.io.Text "
        f"-mapper {LIB}.FieldSelectionMapReduce -reducer {LIB}.FieldSelectionMapReduce",
        {"a": b"a\tb\tc\td\t\t\nx\n1\t2\t3\t4\t5\n"},
    ),
    "comparator options without the class": Case(
        "-D mapred.text.key.comparator.options=-nr -mapper cat", {"a": b"9\n10\n2\n"}
    ),
    "gzip output": Case(
        "-D mapred.output.compress=true -D mapred.output.compression.codec=org.apache.hadoop.io.compress.GzipCodec "
        "-mapper cat",
        TEXT,
    ),
}
FIXED |= {
    f"{name} as {format}": Case(
        f"-inputformat {format} -mapper cat -reducer NONE", {"a": (SEQUENCES / name).read_bytes()}
    )
    for name in ("texts-record-GzipCodec.seq", "vints.seq")
    for format in ("SequenceFileAsTextInputFormat", "SequenceFileInputFormat")
}
IN_CI = ("combiner", "odd lines", "aggregate", "key separator above ASCII", "nested references")


def generated(seed: int) -> Case:
    """Return a secondary sort with random separators, key fields, partitioner and comparator."""
    rng = random.Random(seed)
    separator, count = rng.choice(["\t", ".", ",", " "]), rng.randint(1, 3)
    is_number = [rng.random() < 0.5 for _ in range(count)]
    numbers = ["0", "2", "9", "10", "100", "-1", "-12", "35", *(["1.5", "-0.25", "10.05"] if separator != "." else [])]
    texts = ["a", "b", "ab", "abc", "B", "é", "hello", "日本", "😀", "a\x01"]
    options = [f"-D stream.num.map.output.key.fields={count}"]
    options += [
        f"-D '{name}={separator}'" for name in ("stream.map.output.field.separator", "map.output.key.field.separator")
    ]
    # Every field is compared, so that different keys never tie.
    if rng.random() < 0.8:
        parts = [
            f"-k{at + 1},{at + 1}{'n' * is_number[at]}{rng.choice(['', 'r'])}" for at in rng.sample(range(count), count)
        ]
        extra = [f"-k1.1,1.{rng.randint(1, 3)}{rng.choice(['', 'r'])}"] * (rng.random() < 0.3)
        flags = [rng.choice(["-r", "-rn"])] * (rng.random() < 0.2)
        options += [COMPARATOR, f"-D 'mapreduce.partition.keycomparator.options={' '.join(extra + parts + flags)}'"]
    hashed = rng.choice(["-k1,1", "-k1,2", "-k2", "-k1,1 -k3,3", "-k1.2,2.1", "-k 2,2", "", None, 1, 2])
    if isinstance(hashed, int):
        options.append(f"-D num.key.fields.for.partition={hashed}")
    elif hashed:
        options.append(f"-D 'mapreduce.partition.keypartitioner.options={hashed}'")
    options += [PARTITIONER] * (hashed is not None)
    options += ["-mapper cat", rng.choice(["", "-reducer cat"]), f"-numReduceTasks {rng.choice([1, 2, 3, 7])}"]

    def line() -> str:
        key = [rng.choice(numbers if number else texts) for number in is_number]
        return separator.join(key + rng.choices(texts, k=rng.randint(0, 2))) + "\n"

    files = {name: "".join(line() for _ in range(60)).encode() for name in "ab"[: rng.randint(1, 2)]}
    return Case(" ".join(options), files, key_fields=count if separator == "\t" else 1)


def read_parts(directory: Path, case: Case) -> object:
    """Return the parts' lines, with those of one key sorted."""
    parts = {}
    for path in sorted(directory.glob("part-*")):
        lines = (gzip.decompress if path.suffix == ".gz" else bytes)(path.read_bytes()).split(b"\n")
        parts[path.name] = [
            sorted(same) for _, same in groupby(lines, lambda line: line.split(b"\t")[: case.key_fields])
        ]
    has_reducers = "NONE" not in case.options and "-numReduceTasks 0" not in case.options
    return parts if has_reducers else (list(parts), sorted(parts.values()))


def arguments(case: Case, source: Path, output: Path) -> list[str]:
    """Return the command line, with the -D options first as Hadoop requires."""
    words = shlex.split(case.options)
    is_generic = [word == "-D" or before == "-D" for before, word in zip(["", *words], words, strict=False)]
    ordered = [word for first in (True, False) for word, kind in zip(words, is_generic, strict=True) if kind is first]
    return [*ordered, "-input", str(source), "-output", str(output)]


@pytest.mark.extended
def test_hadoop_reads_sequence_file_output(cluster: LocalCluster, tmp_path: Path) -> None:
    (tmp_path / "in").write_text("b\t1\t2\nnaïve\n")
    words = ["-input", str(tmp_path / "in"), "-mapper", "cat", "-numReduceTasks", "3"]
    with SideFiles() as files:
        job = streaming_job(CommandLine.parse([*words, "-outputformat", "SequenceFileOutputFormat"]), files)
    cluster.client.submit(job, output=tmp_path / "out").wait()
    assert sorted(path.name for path in tmp_path.glob("out/part-*")) == ["part-00000", "part-00001", "part-00002"]
    words = ["-D", "stream.map.input.field.separator==", "-inputformat", "SequenceFileInputFormat", "-mapper", "cat"]
    assert hadoop.run_streaming([[*words, "-input", "out", "-output", "text"]], tmp_path) == [0]
    assert (tmp_path / "text/part-00000").read_text() == "b=1\t2\nnaïve=\t\n"


@pytest.mark.extended
def test_hadoop_reads_compressed_output(cluster: LocalCluster, tmp_path: Path) -> None:
    """The parts have several members, data that does not compress well, or no data."""
    rng, lines = random.Random(0), []
    (tmp_path / "in").write_text(text := "".join(sorted(f"k\t{rng.randbytes(500).hex()}\n" for _ in range(2_500))))
    codecs = {"Default": ".deflate", "BZip2": ".bz2", "Snappy": ".snappy", "Gzip": ".gz"}
    for codec, suffix in codecs.items():
        options = f"-D mapred.output.compress=true -D mapred.output.compression.codec={codec}Codec -numReduceTasks 2"
        with SideFiles() as files:
            job = streaming_job(
                CommandLine.parse([*options.split(), "-input", str(tmp_path / "in"), "-mapper", "cat"]), files
            )
        assert sorted(cluster.client.submit(job, output=tmp_path / codec).wait().results()) == text.splitlines()
        assert sorted(path.name for path in tmp_path.glob(f"{codec}/part-*")) == [f"part-0000{n}{suffix}" for n in "01"]
        lines.append(["-input", codec, "-output", f"{codec}-text", "-mapper", "cat"])
    assert hadoop.run_streaming(lines, tmp_path) == [0] * len(codecs)
    for codec in codecs:
        assert sorted((tmp_path / f"{codec}-text/part-00000").read_text().splitlines()) == text.splitlines(), codec


SEEDS = range(int(os.environ.get("JOBRUNNER_SEED", "10")), int(os.environ.get("JOBRUNNER_SEED", "10")) + 40)
SUITES = {
    "some": {name: FIXED[name] for name in IN_CI} | {f"seed {seed}": generated(seed) for seed in range(2)},
    "fixed": {name: case for name, case in FIXED.items() if name not in IN_CI},
    "generated": {f"seed {seed}": generated(seed) for seed in SEEDS},
}


@pytest.mark.parametrize(
    "suite", [pytest.param(name, marks=[pytest.mark.extended] * (name != "some")) for name in SUITES]
)
def test_parts_equal_hadoops(suite: str, cluster: LocalCluster, tmp_path: Path) -> None:
    cases = {tmp_path / str(number): item for number, item in enumerate(SUITES[suite].items())}
    for home, (_, case) in cases.items():
        (home / "in").mkdir(parents=True)
        for name, data in case.files.items():
            (home / "in" / name).write_bytes(data)

    lines = [arguments(case, home / "in", home / "hadoop") for home, (_, case) in cases.items()]
    statuses = hadoop.run_streaming(lines, tmp_path)
    shutil.rmtree(tmp_path / "hadoop-tmp", ignore_errors=True)

    ours, theirs = {}, {}
    for (home, (name, case)), status in zip(cases.items(), statuses, strict=True):
        theirs[name] = read_parts(home / "hadoop", case) if status == 0 else "failed"
        line = CommandLine.parse(arguments(case, home / "in", home / "ours"))
        with SideFiles() as files:
            handle = cluster.client.submit(streaming_job(line, files), output=home / "ours")
        try:
            handle.wait()
            ours[name] = read_parts(home / "ours", case)
        except TaskError as error:
            ours[name] = "failed" if case.fails else str(error)

    for name in ours:
        if ours[name] != theirs[name]:
            print(f"{name}: {SUITES[suite][name].options}\n  ours:   {ours[name]}\n  Hadoop: {theirs[name]}")
    assert [name for name in ours if ours[name] != theirs[name]] == []
