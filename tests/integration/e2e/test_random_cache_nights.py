"""Random nights with one cache, against a dictionary: new rows, edits, first looks, kills and concurrent jobs.

Each answer is unique, so the output shows which call has given it. Merges happen by themselves, as files pile up.
"""

import json
import random
import re
import signal
import subprocess
from pathlib import Path

import pytest

from jobrunner.dataset.cache.contents import stored_answers
from tests.support.preloading.forked_python import FORKED_PYTHON

# The run is inline, so that one signal kills all of it. It reads its options from standard input.
PROGRAM = """
import json, os, sys, uuid
import jobrunner as jr

PROMPT = "prompt {edit}"

def ask(number):
    if os.path.exists(f"kill-at-{{number}}"):
        os.kill(os.getpid(), 9)
    with open("calls", "a") as calls:
        calls.write(f"{{number}}\\n")
    return f"{{number}}, {{PROMPT}}, {{uuid.uuid4()}}"

if __name__ == "__main__":
    numbers, limit, slots, keep_answers = json.load(sys.stdin)
    answer = jr.apply(ask, "number", type="string", cache="answers", keep_answers=keep_answers)
    rows = jr.from_items([{{"number": number}} for number in numbers]).select(answer=answer)
    rows = rows.limit(limit) if limit else rows
    print(json.dumps([row["answer"] for row in rows.collect(inline=True, slots=slots)]))
"""


def start(numbers: list[int], *, limit: int = 0, slots: int = 1, keep_answers: str | bool = False):
    Path("options").write_text(json.dumps([numbers, limit, slots, keep_answers]))
    with open("options") as options:
        Path("options").unlink()
        command = [*FORKED_PYTHON, "import runpy; runpy.run_path('night.py', run_name='__main__')"]
        return subprocess.Popen(command, stdin=options, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def answers_of(run) -> list[str]:
    printed, errors = run.communicate()
    assert run.returncode == 0, errors
    return json.loads(printed)


def take_calls() -> list[int]:
    calls = list(map(int, Path("calls").read_text().split()))
    Path("calls").write_text("")
    return calls


def stored() -> dict[int, str]:
    """Return the earliest answer for each number."""
    rows = sorted(stored_answers("answers"), key=lambda row: (row["written"], row["answer"]), reverse=True)
    return {int(row["answer"].partition(",")[0]): row["answer"] for row in rows}


@pytest.mark.parametrize(("seed", "nights"), [(0, 4), *((seed, 12) for seed in range(1, 11))])
@pytest.mark.ci_cases("0-4")
def test_no_stored_answer_changes_or_is_paid_for_again(seed, nights, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    choices = random.Random(seed)
    Path("night.py").write_text(PROGRAM.format(edit="first"))
    Path("calls").touch()
    model = dict(enumerate(answers_of(start([0]))))
    take_calls()

    events = ["edit", "first look", "kill", "two jobs"] * (nights // 4)
    choices.shuffle(events)
    for night, event in enumerate(events):
        numbers = choices.choices(range(20 * (night + 1)), k=40)
        missing = sorted(set(numbers) - model.keys())
        slots = choices.randint(1, 2)
        outputs = []

        if event == "edit":
            Path("night.py").write_text(PROGRAM.format(edit=night))
            _, errors = start(numbers).communicate()
            assert take_calls() == []
            (fingerprint,) = re.findall(r'keep_answers="(\w+)"', errors)
            outputs = [answers_of(start(numbers, slots=slots, keep_answers=fingerprint))]
        elif event == "first look":
            outputs = [answers_of(start(numbers, limit=10))]
            numbers = numbers[:10]
            missing = sorted(set(numbers) - model.keys())
        elif event == "kill":
            trap = Path(f"kill-at-{choices.choice(missing)}")
            trap.touch()
            killed = start(numbers, slots=slots)
            killed.communicate()
            assert killed.returncode == -signal.SIGKILL
            trap.unlink()
        else:
            runs = [start(numbers, slots=slots), start(numbers, slots=3 - slots)]
            outputs = list(map(answers_of, runs))

        calls = take_calls()
        earlier = model
        model = stored()
        assert earlier.items() <= model.items()
        assert set(calls) <= set(missing)
        if event == "two jobs":
            # Either may have used its own answer, before the other stored an earlier one.
            for output in outputs:
                for number, answer in zip(numbers, output, strict=True):
                    assert answer.startswith(f"{number},") and answer == earlier.get(number, answer)
            assert set(calls) == set(missing) <= model.keys()
        elif event != "kill":
            assert sorted(calls) == missing
            assert outputs == [[model[number] for number in numbers]]

    assert answers_of(start(list(model))) == list(model.values()) and take_calls() == []
