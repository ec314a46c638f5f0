"""mrjob scripts give the output of mrjob's own runners. The example jobs come from its installed package."""

import contextlib
import dataclasses
import gzip
import json
import os
import runpy
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import msgspec
import pytest
from typer.testing import CliRunner

from jobrunner.cli.app import make_app
from jobrunner.compat.steps import SideFiles
from jobrunner.support.errors import SpecError, TaskError
from jobrunner.testing import LocalCluster

pytestmark = [
    pytest.mark.skipif(find_spec("mrjob") is None, reason="needs the extra mrjob"),
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]
EXAMPLES = Path(getattr(find_spec("mrjob"), "origin", "")).parent / "examples"
DOCUMENTS = [str(path) for path in sorted(EXAMPLES.glob("docs-to-classify/*"))][:4]
HEADER = """\
import os, sys
from mrjob.compat import jobconf_from_env
from mrjob.job import MRJob
from mrjob.protocol import *
from mrjob.step import MRStep, JarStep
"""
TEXT = "b a 1\na c 2\r\n\nnaïve a\t3\nb b 10\rx"


def extended(*values: Any) -> Any:
    return pytest.param(*values, marks=pytest.mark.extended)


def run(
    cluster: LocalCluster, script: Path | str, arguments: list[str], output: Path, settings: Any = None
) -> tuple[list[bytes], Any]:
    """Return the sorted lines and the counters."""
    from jobrunner.compat.mrjob_jobs import mrjob_job

    with SideFiles() as files:
        job = mrjob_job(str(script), ["--no-conf", *arguments], files, output=None)
        graph = msgspec.structs.replace(job._graph, settings=settings or job._graph.settings)
        handle = cluster.client.submit(dataclasses.replace(job, given_graph=graph), output=output)
    result = handle.wait()
    assert {path.name for path in output.glob("part-*")} >= {"part-00000"}
    return sorted(b"".join(map(Path.read_bytes, output.glob("part-*"))).split(b"\n")), result.counters


def reference(script: Path, arguments: list[str], output: Path, runner: str = "inline") -> list[bytes]:
    arguments = [str(script), *arguments, "-r", runner, "--no-conf", "-q", "--num-cores", "1", "-o", str(output)]
    if runner == "local":
        subprocess.run([sys.executable, *arguments, "--no-bootstrap-mrjob"], check=True)
    else:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sys, "argv", arguments)
            patch.syspath_prepend(script.parent)
            runpy.run_path(str(script), run_name="__main__")
    return sorted(b"".join(map(Path.read_bytes, output.glob("part-*"))).split(b"\n"))


def write_script(directory: Path, body: str, before: str = "") -> Path:
    indented = "".join(f"    {line}\n" for line in body.strip("\n").splitlines())
    text = f"{HEADER}{before}\nclass MRTest(MRJob):\n{indented}\nif __name__ == '__main__':\n    MRTest.run()\n"
    (directory / "job.py").write_text(text)
    (directory / "in.txt").write_bytes(TEXT.encode())
    return directory / "job.py"


def rounded(line: bytes) -> Any:
    """Decode a line. Sums of floats depend on the order of the values, which mrjob does not define."""
    try:
        return [json.loads(part, parse_float=lambda text: round(float(text), 9)) for part in line.split(b"\t")]
    except ValueError:
        return line


@pytest.mark.parametrize(
    ("name", "options", "runner"),
    [
        ("mr_most_used_word", [], "inline"),
        ("mr_next_word_stats", [], "inline"),
        ("mr_text_classifier", ["--min-df", "1", "--max-ngram-size", "1"], "inline"),
        extended("mr_word_freq_count", [], "inline"),
        extended("mr_wc", [], "inline"),
        extended("mr_count_lines_by_file", [], "inline"),
        extended("mr_count_lines_right", [], "inline"),
        extended("mr_log_sampler", ["--sample-size", "100000"], "inline"),
        extended("mr_nick_nack", ["-r", "inline"], "inline"),
        extended("mr_nick_nack_input_format", ["-r", "inline"], "inline"),
        # The inline runner cannot run commands.
        extended("mr_grep", ["-e", "the"], "local"),
        extended("mr_words_containing_u_freq_count", [], "local"),
    ],
)
@pytest.mark.ci_cases("mr_most_used_word-*-inline")
def test_example_job_agrees(name: str, options: list[str], runner: str, cluster: LocalCluster, tmp_path: Path) -> None:
    script, arguments = EXAMPLES / f"{name}.py", [*DOCUMENTS, *options]
    lines, _ = run(cluster, script, arguments, tmp_path / "ours")
    expected = reference(script, arguments, tmp_path / "theirs", runner)
    assert len(lines) > 1
    assert lines == expected or list(map(rounded, lines)) == list(map(rounded, expected))


JOBS = {
    "values pass through the protocol": """
def mapper(self, _, line):
    for word in line.split():
        yield (word, 1), {1: (True, None, 1.0, float("inf"), "é\\n")}
        yield word, True
        yield word, 1
def reducer(self, key, values):
    yield repr(key), repr(list(values))
""",
    "sorted values, init and final": """
SORT_VALUES = True
OUTPUT_PROTOCOL = ReprProtocol
def mapper_init(self):
    self.prefix = "x"
def mapper(self, _, line):
    for word in line.split():
        yield len(word), self.prefix + word
def combiner_init(self):
    self.seen = set()
def combiner(self, key, values):
    self.seen.update((key, value) for value in values)
def combiner_final(self):
    yield from self.seen
def reducer(self, key, values):
    yield key, list(dict.fromkeys(values))
""",
    "pickled instances of the script's classes": """
INTERNAL_PROTOCOL = PickleProtocol
class Word:
    def __init__(self, text):
        self.text = text
def mapper(self, _, line):
    return [(len(word), self.Word(word)) for word in line.split()]
def reducer(self, key, values):
    yield key, [word.text for word in values]
""",
    "custom protocol and steps without reducers": """
class Commas:
    def read(self, line):
        return tuple(line.decode().split(",", 1))
    def write(self, key, value):
        return f"{key},{value}".encode()
INPUT_PROTOCOL = BytesProtocol
INTERNAL_PROTOCOL = Commas
OUTPUT_PROTOCOL = RawValueProtocol
def steps(self):
    first = MRStep(mapper=lambda key, value: [(len(key), value)])
    return [first, MRStep(mapper=lambda key, value: [(None, key + value)])]
""",
}
COMMANDS = """
def steps(self):
    return [
        MRStep(mapper_pre_filter="grep a | tr a-z A-Z", mapper=self.words, combiner_cmd="cat", reducer_cmd="uniq"),
        MRStep(mapper_cmd="sed s/B/A/", reducer_pre_filter="grep -v C", reducer=self.total),
    ]
def words(self, _, line):
    return [(word, 1) for word in line.split()]
def total(self, word, counts):
    print("printed", word)
    sys.stdout.flush()
    yield word, sum(counts)
"""


@pytest.mark.parametrize("name", [*JOBS, "commands"])
@pytest.mark.ci_cases("values pass *", "sorted values*")
def test_script_agrees(name: str, cluster: LocalCluster, tmp_path: Path) -> None:
    script, arguments = write_script(tmp_path, JOBS.get(name, COMMANDS)), [str(tmp_path / "in.txt")]
    lines, _ = run(cluster, script, arguments, tmp_path / "ours")
    assert lines == reference(script, arguments, tmp_path / "theirs", "local" if name == "commands" else "inline")
    assert len(lines) > 2


@pytest.mark.parametrize("combiner", ["combiner", "unused"])
def test_grouped_and_encoded_pairs_keep_their_order(combiner: str, cluster: LocalCluster, tmp_path: Path) -> None:
    """The small buffer takes several rounds of groups, before a float ends the shortcut for integers."""
    body = f"""
def mapper(self, _, line):
    if line == "b a 1":
        yield from ((str(number % 7), number if number % 7 else 1) for number in range(30_000))
        yield from [("3", 0.5), ("3", 1)]
def {combiner}(self, key, values):
    yield key, list(values)
def reducer(self, key, values):
    yield key, [item for value in values for item in (value if isinstance(value, list) else [value])]
"""
    script, arguments = write_script(tmp_path, body), [str(tmp_path / "in.txt")]
    lines, _ = run(cluster, script, arguments, tmp_path / "ours", {"shuffle.buffer_bytes_max": 65_536})
    assert lines == reference(script, arguments, tmp_path / "theirs")


def test_keys_group_by_encoded_form(cluster: LocalCluster, tmp_path: Path) -> None:
    body = """
JOBCONF = {"mapreduce.job.reduces": 1}
def mapper(self, _, line):
    return [(1, 1), (1.0, 1), (True, 1), ((1, 2), 1), ([1, 2], 1)]
def reducer(self, key, values):
    yield key, sum(values)
"""
    lines, _ = run(cluster, write_script(tmp_path, body), [str(tmp_path / "in.txt")], tmp_path / "out")
    assert lines == [b"", b"1\t5", b"1.0\t5", b"[1, 2]\t10", b"true\t5"]


def test_command_ships_files_and_passes_options(cluster: LocalCluster, tmp_path: Path) -> None:
    body = """
FILES = ["stop.txt#renamed.txt"]
DIRS = ["library"]
def configure_args(self):
    super().configure_args()
    self.add_passthru_arg("--factor", type=int, default=1)
    self.add_file_arg("--table")
def mapper_raw(self, path, uri):
    from library import words
    self.increment_counter("files", "read, all", 1)
    print("reporter:counter:files,printed,2", file=sys.stderr)
    texts = open("renamed.txt").read(), open(self.options.table).read(), words.WORD, sibling.WORD
    texts += (gzip.open(path).read(),)
    yield os.path.basename(uri), [*map(str, texts), self.options.factor, COLOR, jobconf_from_env("my.name")]
"""

    home = tmp_path / "home"
    (home / "library").mkdir(parents=True)
    script = write_script(home, body, "import gzip, sibling\nCOLOR = os.environ.get('COLOR')")
    for name, text in {"stop.txt": "s", "library/words.py": "WORD = 'l'", "sibling.py": "WORD = 'n'"}.items():
        (home / name).write_text(text)
    (tmp_path / "table.txt").write_text("t")
    (tmp_path / "stored").write_bytes(gzip.compress(b"g"))
    (tmp_path / "link.gz").symlink_to("stored")

    command = [sys.executable, "-m", "jobrunner", "mrjob", str(script), "link.gz", "--dir", str(cluster.directory)]
    command += ["--json", "--", "--factor", "3", "--table", "table.txt", "--cmdenv", "COLOR=red", "-D", "my.name=x"]
    environment = os.environ | {"MRJOB_CONF": os.devnull}
    result = subprocess.run([*command, "-o", "out"], cwd=tmp_path, env=environment, capture_output=True, check=False)

    assert result.returncode == 0, result.stderr.decode()
    assert (tmp_path / "out/part-00000").read_text() == '"link.gz"\t["s", "t", "l", "n", "b\'g\'", 3, "red", "x"]\n'
    assert json.loads(result.stdout)["counters"].items() >= {"files/read; all": 1, "files/printed": 2}.items()


def test_option_before_the_dashes_is_explained(tmp_path: Path) -> None:
    result = CliRunner().invoke(make_app("mrjob"), ["mrjob", str(tmp_path / "job.py"), "in.txt", "-r", "local"])
    (line,) = result.output.splitlines()
    assert result.exit_code == 2 and "-r is not an option" in line and "after --" in line


def test_exception_has_the_scripts_traceback(cluster: LocalCluster, tmp_path: Path) -> None:
    body = "JOBCONF = {'mapreduce.map.maxattempts': 1}\ndef mapper(self, _, line):\n    yield line, 1 / len(line)"
    with pytest.raises(TaskError, match="ZeroDivisionError") as caught:
        run(cluster, write_script(tmp_path, body), [str(tmp_path / "in.txt")], tmp_path / "out")
    assert "yield line, 1 / len(line)" in caught.value.fields["traceback"]


def test_stop_iteration_in_a_protocol_does_not_end_the_input(cluster: LocalCluster, tmp_path: Path) -> None:
    body = """
JOBCONF = {'mapreduce.map.maxattempts': 1}
class INPUT_PROTOCOL(BytesValueProtocol):
    def read(self, line):
        return None, next(iter(line))
def mapper(self, _, byte):
    yield byte, 1
"""
    with pytest.raises(TaskError, match="StopIteration"):
        run(cluster, write_script(tmp_path, body), [str(tmp_path / "in.txt")], tmp_path / "out")


def test_only_undecodable_lines_are_read_as_latin_1(cluster: LocalCluster, tmp_path: Path) -> None:
    script = write_script(tmp_path, "def mapper(self, key, line):\n    yield key, line")
    (tmp_path / "in.txt").write_bytes("é\u2028\x0c\n".encode() + b"\xe9\n")
    lines, _ = run(cluster, script, [str(tmp_path / "in.txt")], tmp_path / "out")
    assert [json.loads(line.removeprefix(b"null\t")) for line in lines[1:]] == ["é", "é\u2028\x0c"]


@pytest.mark.parametrize(
    ("body", "options", "named"),
    [
        ("def steps(self): return [JarStep('a.jar')]", [], "jar step"),
        ("def spark(self, a, b): pass", [], "spark step"),
        ("pass", [], "no steps"),
        ("def mapper(self, k, v): pass", ["--setup", "true"], "setup"),
        ("def mapper(self, k, v): pass\nHADOOP_OUTPUT_FORMAT = 'a.b.Format'", [], "a.b.Format"),
        ("def mapper(self, k, v): pass\nFILES = ['missing.txt']", [], "missing.txt"),
        ("def mapper(self, k, v): pass\ndef run_mapper(self, step_num=0): pass", [], "run_mapper"),
        ("undefined", [], "NameError"),
    ],
)
def test_unsupported_job_is_refused(body: str, options: list[str], named: str, tmp_path: Path) -> None:
    from jobrunner.compat.mrjob_jobs import mrjob_job

    main = sys.modules["__main__"]
    with SideFiles() as files, contextlib.chdir(tmp_path), pytest.raises(SpecError, match=named):
        mrjob_job(str(write_script(tmp_path, body)), ["in.txt", "--no-conf", *options], files, output=None)
    assert sys.modules["__main__"] is main


def test_script_that_makes_its_own_runner_needs_the_name_of_its_job(cluster: LocalCluster, tmp_path: Path) -> None:
    script = write_script(
        tmp_path, "def mapper_raw(self, path, uri):\n    yield os.path.basename(path), open(path).read()"
    )
    script.write_text(script.read_text().replace("MRTest.run()", "MRTest().make_runner()"))
    (tmp_path / "a.txt.gz").write_bytes(gzip.compress(b"text"))
    arguments = ["-r", "local", str(tmp_path / "a.txt.gz")]
    with pytest.raises(SpecError, match=r"job\.py:MRTest"):
        run(cluster, script, arguments, tmp_path / "out")
    lines, _ = run(cluster, f"{script}:MRTest", arguments, tmp_path / "out")
    assert lines == [b"", b'"a.txt"\t"text"']


def test_stdin_does_not_seem_to_be_empty(cluster: LocalCluster, tmp_path: Path) -> None:
    script = write_script(tmp_path, "def mapper_init(self):\n    yield 'size', len(self.stdin.read())")
    with pytest.raises(TaskError, match=r"reads self\.stdin"):
        run(cluster, script, [str(tmp_path / "in.txt")], tmp_path / "out")
