"""The guard of `cache=`: which changes stop a run before its first call, and which cost nothing."""

import json
import re
import shutil
import subprocess
import sys
import time

import pytest

from jobrunner.engine.resume import upgrades
from jobrunner.support.errors import CorruptData, LogTooNew, SpecError
from tests.support.inline.resumable import Project, project  # noqa: F401 - a fixture
from tests.support.jobs.paid import paid

# ruff: noqa: F811

FLOW = """
    import dataclasses
    import os
    from pathlib import Path

    import jobrunner as jr

    import wording

    STYLE = "brief"
    HEADERS = {"Authorization": f"Bearer {os.environ['SERVICE_API_KEY']}"}

    def setting(name):
        return os.getenv(name)

    @dataclasses.dataclass
    class Ask:
        template: str

        def setup_slot(self):
            self.prompt = Path(__file__).with_name("prompt.txt").read_text() + Path(self.template).read_text()

        def __call__(self, line):
            with open("calls.log", "a") as log, open("usage.out", "a") as usage:
                log.write(line + "\\n")
                usage.write("1\\n")
            variables = os.environ["MAX_TOKENS"], setting("REGION"), jr.param("model"), jr.param("api_key")
            return f"{STYLE} {self.prompt} {wording.greeting()} {len(variables)} {len(HEADERS)} {line}"

    def parse(answer):
        return {"answer": answer}

    answers = jr.read_text("in").map(Ask("ask.j2"), cache="answers", concurrency=2)
    job = answers.map(parse).to_job("jsonl", env=["SERVICE_URL"], files=["vocabulary"], depends_on=["rates"])
"""
FILES = {"prompt.txt": "Label", "ask.j2": "{}", "vocabulary": "a b", "rates/1": "1.5"}
VARIABLES = {"SERVICE_API_KEY": "made-up-1111", "MAX_TOKENS": "100000", "REGION": "north", "SERVICE_URL": "first"}
PARAMS = {"model": "small", "api_key": "made-up-3333", "day": "monday"}
LINES = 12


@pytest.fixture
def filled(project, monkeypatch):
    """A project whose cache has all answers."""
    for name, text in (FILES | {"flow.py": FLOW, "wording.py": "def greeting():\n    return 'Hi'\n"}).items():
        project.write(name, text)
    for name, value in VARIABLES.items():
        monkeypatch.setenv(name, value)
    assert run(project) == LINES
    return project


def run(project: Project, **params: str) -> int:
    """Run the job, and return the number of calls."""
    outcome = project.run(params=PARAMS | params, mappers=1)
    assert outcome.error is None, outcome.error
    assert len(outcome.records) == LINES
    return len(paid())


def refusal(project: Project, **params: str) -> str:
    with pytest.raises(SpecError, match="other code") as caught:
        run(project, **params)
    assert not paid()
    return str(caught.value)


def accept(project: Project, message: str) -> None:
    project.edit("concurrency=2", "concurrency=2, " + re.findall(r'keep_answers="\w+"', message)[0])


@pytest.mark.parametrize(
    ("change", "name"),
    [
        (lambda project, _: project.edit('"brief"', '"long"'), "STYLE"),
        (lambda project, _: project.edit("'Hi'", "'Hello'"), "wording.greeting"),
        (lambda project, _: project.edit("{len(HEADERS)} ", "{len(HEADERS)}"), "Ask.__call__"),
        (lambda project, _: project.write("prompt.txt", "Judge"), "the file 'prompt.txt'"),
        (lambda project, _: project.write("ask.j2", "[]"), "the file 'ask.j2'"),
        (lambda project, _: project.write("vocabulary", "a c"), "the file 'vocabulary'"),
        (lambda project, _: project.write("rates/2", "2.5"), "the dependency 'rates'"),
        (lambda _, patch: patch.setenv("MAX_TOKENS", "200000"), "the environment variable 'MAX_TOKENS'"),
        (lambda _, patch: patch.delenv("REGION"), "the environment variable 'REGION'"),
        (lambda _, patch: patch.setenv("SERVICE_URL", "second"), "the environment variable 'SERVICE_URL'"),
    ],
)
def test_change_stops_the_run_and_is_named(filled, monkeypatch, change, name):
    change(filled, monkeypatch)
    assert f"Changed: {name}." in refusal(filled)


def test_only_parameters_that_the_function_names_count(filled):
    assert "the parameter 'model'" in refusal(filled, model="large")
    assert run(filled, day="tuesday", api_key="made-up-4444") == 0


def test_credentials_options_comments_and_other_steps_do_not_count(filled, monkeypatch):
    monkeypatch.setenv("SERVICE_API_KEY", "made-up-2222")
    filled.edit("concurrency=2", "concurrency=8, retries=1")
    filled.edit("def setting", "# A comment.\n\ndef setting")
    filled.edit('{"answer": answer}', '{"text": answer.upper()}')
    assert run(filled) == 0

    stored = b"".join(path.read_bytes() for path in (filled.home / "answers/_code").iterdir())
    assert b"made-up" not in stored and b"100000" not in stored


def test_accepted_edit_holds_for_everybody_and_hides_no_later_one(filled):
    original = (filled.home / "flow.py").read_text()
    filled.edit('"brief"', '"short"')
    accept(filled, refusal(filled))
    assert run(filled) == 0

    filled.edit('"short"', '"long"')
    assert "STYLE" in refusal(filled)
    for style in ('"short"', '"brief"'):
        filled.write("flow.py", original.replace('"brief"', style))
        assert run(filled) == 0


def test_guard_is_off_only_while_keep_answers_is_true(filled):
    filled.edit('"brief"', '"long"')
    filled.edit("concurrency=2", "concurrency=2, keep_answers=True")
    assert run(filled) == 0
    filled.edit(", keep_answers=True", "")
    assert "STYLE" in refusal(filled)


def test_code_without_answers_stops_nobody(filled):
    (answers,) = (filled.home / "answers").glob("[0-9a-f]*")
    shutil.rmtree(answers)
    filled.edit('"brief"', '"long"')
    assert run(filled) == LINES
    filled.edit('"long"', '"brief"')
    assert "STYLE" in refusal(filled)


def rewrite_entry(project: Project, change) -> None:
    """Replace the entry of the code by one under another id."""
    (path,) = (project.home / "answers/_code").iterdir()
    path.with_name("0.json").write_text(change(json.loads(path.read_text())))
    path.unlink()


def test_other_python_stops_only_changed_source(filled):
    def of_other_python(entry):
        return json.dumps(entry | {"python": "3.9", "parts": dict.fromkeys(entry["parts"], "other bytecode")})

    rewrite_entry(filled, of_other_python)
    for old, new, name in [
        ("'Hi'", "'Hello'", "wording.greeting"),
        ("template: str", "template: str = dataclasses.field(default_factory=str)", "class Ask"),
    ]:
        filled.edit(old, new)
        assert f"Changed: {name}." in refusal(filled)
        filled.edit(new, old)

    filled.edit("def setting", "# A comment.\n\ndef setting")
    assert run(filled) == 0


@pytest.mark.parametrize(
    ("change", "error"),
    [(lambda entry: json.dumps({"format_version": 2} | entry), LogTooNew), (lambda entry: "{", CorruptData)],
)
def test_unreadable_entry_is_named(filled, change, error):
    rewrite_entry(filled, change)
    with pytest.raises(error, match=r"_code/0\.json"):
        run(filled)


def test_resumed_run_reuses_the_stages_of_a_cache(filled):
    filled.write("in/new.txt", "d 1\n")
    time.sleep(0.05)  # A file that is as new as its run is never trusted.
    filled.edit('return {"answer": answer}', 'raise jr.NonRetryableError("a mistake")')
    assert "a mistake" in str(filled.run(params=PARAMS).error)
    assert paid() == ["d 1"]

    filled.edit('raise jr.NonRetryableError("a mistake")', 'return {"answer": answer}')
    resumed = filled.run(params=PARAMS, resume=True)
    assert resumed.error is None
    keys, calls, _ = resumed.plan.stages
    assert (resumed.reused[keys.name], resumed.reused[calls.name]) == (keys.tasks, calls.tasks), resumed.rerun_reasons
    assert len(resumed.records) == LINES + 1
    assert not paid()


@pytest.mark.parametrize(("name", "value"), [(upgrades.PYTHON, "3.1.4"), ("package elsewhere", "1")])
def test_unusable_work_does_not_stop_a_run_whose_answers_are_stored(filled, monkeypatch, name, value):
    values = upgrades.release_values() | {name: value}
    filled.edit('return {"answer": answer}', 'raise jr.NonRetryableError("a mistake")')
    with monkeypatch.context() as patch:
        patch.setattr(upgrades, "release_values", lambda: values)
        assert "a mistake" in str(filled.run(params=PARAMS).error)

    filled.edit('raise jr.NonRetryableError("a mistake")', 'return {"answer": answer}')
    resumed = filled.run(params=PARAMS, resume=True)
    assert (resumed.error, len(resumed.records), paid()) == (None, LINES, [])


MOVED = """
import dataclasses, enum, os
from pathlib import Path

import jobrunner as jr

HERE = Path(__file__).resolve().parent
PROMPT = os.path.join(HERE, "prompt.txt")

class Kind(enum.Enum):
    SHORT = 1

@dataclasses.dataclass
class Ask:
    kind: Kind

    def __call__(self, text):
        print("paid")
        return f"{(HERE / 'prompt.txt').read_text()} {open(PROMPT).read()} {self.kind.name} {text}"

def main():
    print(*jr.from_items(["tea"]).map(Ask(Kind.SHORT), cache="../answers").collect(inline=True))

if __name__ == "__main__":
    main()
"""


def test_other_checkout_and_import_get_the_answers_of_a_script(tmp_path):
    def run_in(checkout, prompt, *command):
        (tmp_path / checkout).mkdir()
        (tmp_path / checkout / "flow.py").write_text(MOVED)
        (tmp_path / checkout / "prompt.txt").write_text(prompt)
        return subprocess.run(
            [sys.executable, *command], cwd=tmp_path / checkout, capture_output=True, text=True, check=False
        )

    assert run_in("ann", "Label", "flow.py").stdout == "paid\nLabel Label SHORT tea\n"
    assert run_in("bob", "Label", "-c", "import flow; flow.main()").stdout == "Label Label SHORT tea\n"
    assert "Changed: the file 'prompt.txt'." in run_in("eve", "Judge", "flow.py").stderr
