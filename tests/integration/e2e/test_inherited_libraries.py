"""The later jobs of a program inherit its installed libraries, unless a task could tell the difference."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

LIBRARIES = {
    "plain": "import os; PID = os.getpid(); changes = []",
    "threaded": "import os, threading, time; PID = os.getpid(); threading.Thread(target=time.sleep, args=[99]).start()",
    "drawing": "import random; generator = random.Random()",
    "modal": "import os; MODE = os.getenv('MODE')",
    "options": "mode = None",
    "plugin": "import options; options.mode = 'patched'",
    "seeding": "import random; random.seed(7)",
    "configured": "import options; MODE = options.mode",
}

JOBS = """
import os, signal
import jobrunner as jr

def rounds(function, count=3):
    return [jr.from_items([1, 2]).map(function).collect(mappers=2) for _ in range(count)]

def plain(_):
    import plain
    plain.changes.append(1)
    return plain.PID, plain.PID == os.getpid(), len(plain.changes)

def threaded(_):
    import threaded
    return threaded.PID == os.getpid()

def drawing(_):
    import drawing
    return drawing.generator.random()

def modal(_):
    import modal
    return modal.MODE

def set_mode():
    os.environ["MODE"] = "set"

def set_variable(item):
    set_mode()
    return modal(item)

def with_mode(mode):
    def function(item):
        if mode:
            os.environ["MODE"] = mode
        return modal(item)
    return function

def patched(_):
    import plugin

def unpatched(_):
    import options
    return options.mode

def seeded(_):
    import random, seeding
    return random.random()

def configured(_):
    import configured
    return configured.MODE

def configure(_):
    import options
    options.mode = "set"
    import configured
    return configured.MODE

if __name__ == "__main__":
"""

SCENARIOS = {
    "inherited": """
    first, second, third = rounds(plain)
    assert [row[1:] for row in first] == [(True, 1)] * 2
    server = second[0][0]
    assert second == third == [(server, False, 1)] * 2

    assert rounds(modal, 2) == [[None, None]] * 2
    assert rounds(set_variable) == [["set", "set"]] * 3
    assert rounds(configured, 2) == [[None, None]] * 2
    assert rounds(configure, 2) == [["set", "set"]] * 2
""",
    "refused": """
    assert rounds(threaded) == [[True, True]] * 3
    assert len({number for numbers in rounds(drawing) for number in numbers}) == 6
    assert not rounds(plain)[-1][0][1]
""",
    "changed": """
    assert rounds(with_mode(None)) + rounds(with_mode("fast"), 1) == [[None, None]] * 3 + [["fast", "fast"]]
    rounds(patched)
    assert rounds(unpatched) == [[None, None]] * 3
    assert len({number for numbers in rounds(seeded) for number in numbers}) == 1
""",
    "killed": """
    server = rounds(plain, 2)[-1][0][0]
    os.kill(server, signal.SIGKILL)
    last = rounds(plain, 4)[-1]
    assert last[0][0] != server and last[0][1:] == (False, 1)
""",
}


@pytest.mark.parametrize(
    "name",
    ["inherited", "changed", *(pytest.param(name, marks=pytest.mark.extended) for name in ("refused", "killed"))],
)
def test_tasks_see_what_their_own_import_would_give(name: str, tmp_path: Path) -> None:
    site = tmp_path / "site-packages"
    site.mkdir()
    for library, source in LIBRARIES.items():
        (site / f"{library}.py").write_text(source)
    (tmp_path / "program.py").write_text(JOBS + SCENARIOS[name])

    # A new `__pycache__` would count as a change of the installed packages.
    environment = os.environ | {"PYTHONPATH": str(site), "PYTHONDONTWRITEBYTECODE": "1"}
    subprocess.run([sys.executable, "program.py"], cwd=tmp_path, env=environment, check=True, timeout=120)
