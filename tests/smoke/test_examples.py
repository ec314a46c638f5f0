"""The examples, run as a user would: with an embedded cluster, and with the commands in their headers."""

import ast
import json
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from jobrunner.testing import LocalCluster
from tests.support.docs.documentation import Shell, clone

ROOT = Path(__file__).parents[2]


def make_input(tmp_path: Path) -> Path:
    directory = tmp_path / "in"
    (directory / "deep").mkdir(parents=True)
    (directory / "a.py").write_text("import os\nprint(os.name)\n\nimport sys\n")
    (directory / "deep" / "b.txt").write_bytes("größe import\r\nlast line without end".encode())
    (directory / "_ignored.txt").write_text("ignored\n")
    (directory / "odd.txt").write_bytes("café import\n".encode())
    return directory


def run(*words: str) -> "subprocess.CompletedProcess[str]":
    command = [sys.executable, "-m", "jobrunner", *words]
    result = subprocess.run(command, capture_output=True, text=True, timeout=240, check=False, cwd=ROOT)
    assert result.returncode == 0, result.stderr
    return result


def _text_of(part: Path) -> str:
    return part.read_text("utf-8", "surrogateescape")


def read_output(output: Path) -> list[tuple[str, str]]:
    lines = [line for part in sorted(output.glob("part-*")) for line in _text_of(part).splitlines()]
    return [(key, value) for key, _, value in (line.partition("\t") for line in lines)]


def test_wordcount_matches_str_split(tmp_path: Path) -> None:
    """This is the first job that users try, and scripts depend on its JSON output."""
    directory = make_input(tmp_path)
    result = run("run", "examples/wordcount.py", str(directory), "--output", str(tmp_path / "out"), "--json")
    expected: Counter[str] = Counter()
    for name in ("a.py", "deep/b.txt", "odd.txt"):
        expected.update((directory / name).read_bytes().decode("utf-8", "surrogateescape").split())
    assert {key: int(value) for key, value in read_output(tmp_path / "out")} == dict(expected)
    status = json.loads(result.stdout)
    assert status["state"] == "committed"
    assert run("verify", str(tmp_path / "out")).returncode == 0


def test_top_words_are_found_in_two_steps(tmp_path: Path) -> None:
    """Intermediate data must not be visible in the output."""
    directory = make_input(tmp_path)
    (directory / "more.txt").write_text("import os os\n" * 3)
    run("run", "examples/top_words.py", str(directory), "--output", str(tmp_path / "out"), "--param", "words=2")
    assert read_output(tmp_path / "out") == [("os", "7"), ("import", "7")]
    assert {path.name[:5] for path in (tmp_path / "out").iterdir()} == {"part-", "_SUCC"}


# Expected output of the commands in each example's header: the line count and some sample lines.
PRINTED = {
    "access_log.py": (4, ["200\t24520", "201\t64", "304\t0", "404\t300"]),
    "avro_format.py": (46, ['{"key": "a", "value": 4}']),
    "daily_sales.py": (7, ["{'day': datetime.date(2026, 12, 15), 'hour': 13, 'shop': 'west', 'cents': 2100}"]),
    "fails_on_purpose.py": (0, []),
    "grep.py": (2, []),
    "inverted_index.py": (42, ["a\thumpty.txt jack.txt mary.txt", "jill\tjack.txt"]),
    "join.py": (4, ["Ada\t32", "Grace\t35", "Edsger\t0", "unknown customer 4\t7"]),
    "line_length.py": (2, [".log\t69.0", ".txt\t24.5"]),
    "near_duplicates.py": (3, ['{"id": 4, "text": "Jack and Jill went up the hill to fetch a pail of water"}']),
    "nightly_load.py": (
        2,
        ["clean failed for 1 of 4 records (25%), for example with ValueError: Invalid isoformat string: 'yesterday'"],
    ),
    "pagerank.py": (4, ["home\t1.527", "books\t1.07", "about\t0.811", "orders\t0.593"]),
    "sales_report.py": (5, ["region,category,revenue,sales,mean", "north,books,4500,2,2250.0"]),
    "sessions.py": (3, ["ann,2026-12-14T09:00:00,3", "ann,2026-12-14T09:50:00,1", "bob,2026-12-14T10:00:00,2"]),
    "terasort.py": (1, ["sorted, and complete"]),
    "top_words.py": (3, ["a\t4", "went\t2", "was\t2"]),
    "wordcount.py": (46, ["a\t4", "Jack\t2"]),
}


SCRIPTS = sorted(path for path in (ROOT / "examples").glob("*.py") if not path.name.startswith("test_"))


@pytest.mark.parametrize("example", SCRIPTS, ids=lambda example: example.name)
@pytest.mark.long
@pytest.mark.ci_cases("access_log.py", "fails_on_purpose.py", "nightly_load.py")
def test_commands_in_example_header_work(
    example: Path, cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Uses a running cluster, which is faster but needs an explicit output path."""
    if example.name == "avro_format.py":
        pytest.importorskip("fastavro")
    if example.name == "nightly_load.py":
        pytest.importorskip("pyarrow", minversion="27")
    if example.name == "embeddings.py":
        pytest.skip("it downloads a model: see tests/integration/e2e/test_expensive_functions.py")

    monkeypatch.setenv("JOBRUNNER_CLUSTER", ",".join(cluster.client.addresses))
    monkeypatch.setenv("JOBRUNNER_TOKEN_FILE", str(cluster.directory / "token"))
    docstring = ast.get_docstring(ast.parse(example.read_text())) or ""
    comment = "# fails" if example.name.startswith("fails_") else ""

    printed = ""
    with clone(tmp_path):
        shell = Shell()
        for command in re.findall(r"^(?:jobrunner|python) .*", docstring, re.MULTILINE):
            if command.startswith("jobrunner run"):
                output = "" if "--output" in command else "--output out"
                shell.run(f"{command} {output} {comment}")
            else:
                printed += shell.run(command)
        shell.close()
        printed += "".join(part.read_text() for part in Path("out").glob("part-*"))

    lines = [line for line in printed.splitlines() if line]
    count, some = PRINTED[example.name]
    assert len(lines) == count and set(some) <= set(lines), lines
