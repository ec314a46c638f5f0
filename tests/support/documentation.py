"""Reads a page as a person does: every block in order, in one shell and one Python, in a directory like a fresh clone.

- A command must end well, unless its comment says that it fails, or ends with another status than 0.
- A Python block that begins with `# NAME.py` is also saved as that file.
- The lines of a `text` block must be in what the commands before it printed; `...` stands for any text. What follows
  `(Pdb)` is typed into them.
"""

import ast
import asyncio
import inspect
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md"))]
FIRST_PAGES = [ROOT / "README.md", ROOT / "docs/tutorial.md"]  # What a newcomer types.
# tests/integration/external_locks, tests/integration/stores and tests/integration/ray have what these need.
SERVER_PAGES = [ROOT / "docs" / name for name in ("external-locks.md", "object-stores.md", "ray.md")]

INSTALL = "python3 -m venv .venv && .venv/bin/pip install --quiet ."
REPLACED = {INSTALL: f"ln -s {sys.prefix} .venv"}  # tests/integration/e2e/test_docs.py runs it once as it stands.
NOT_RUN = {  # Commands that begin like this, and why. tests/unit/test_documentation.py checks their files and options.
    "python3 -m venv .venv-test": "the test command itself",
    "pip install '.[": "the tests' own environment has these extras",
    "sudo ": "changes this machine",
    "kubectl ": "needs Kubernetes",
}
SIGPIPE = 141  # How `sort` ends when `head` has read enough.
MARK = "=== the command has ended with status"


def blocks(page: Path) -> list[tuple[str, str]]:
    """Language and text of every fenced block."""
    return re.findall(r"^```(\w*)\n(.*?)^```", page.read_text(), re.DOTALL | re.MULTILINE)


def commands(text: str) -> list[str]:
    """The commands of a block for the shell, one a line unless a line ends with a backslash."""
    return [line for line in text.replace("\\\n", " ").splitlines() if line.strip() and not line.startswith("#")]


def is_run(command: str) -> bool:
    """tests/faults/hosts runs the commands for /etc/jobrunner, on hosts that each have their own."""
    return not command.startswith(tuple(NOT_RUN)) and "/etc/jobrunner" not in command


class Shell:
    """One bash for a whole page: variables and the directory stay from command to command."""

    def __init__(self) -> None:
        self._bash = subprocess.Popen(
            ["bash", "--norc"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        self.run(f"set -o pipefail; export PATH={Path(sys.executable).parent}:$PATH")

    def run(self, command: str, typed: str = "") -> str:
        """What it prints. Raises AssertionError if it ends in another way than its comment says."""
        assert self._bash.stdin is not None and self._bash.stdout is not None
        script = f"{{ {command}\n}} <<'TYPED'\n{typed}TYPED\nprintf '\\n{MARK} %s\\n' $?\n"
        self._bash.stdin.write(script)
        self._bash.stdin.flush()
        printed = ""
        for line in self._bash.stdout:
            if line.startswith(MARK):
                fails = re.search(r"# fails\b|#.* status [1-9]", command) is not None
                status = int(line.split()[-1])
                assert (status not in (0, SIGPIPE)) == fails, f"{command}\n{printed}{line}"
                return printed
            printed += line
        raise AssertionError(f"the shell has ended: {command}\n{printed}")

    def close(self) -> None:
        self._bash.communicate()


@contextmanager
def clone(directory: Path) -> Iterator[None]:
    """Work in a directory that has what pages name; stop the clusters that they leave."""
    for name in ("README.md", "LICENSE", "conf", "docs", "examples"):
        (directory / name).symlink_to(ROOT / name)
    before = Path.cwd()
    os.chdir(directory)
    try:
        yield
    finally:
        os.chdir(before)
        for made in directory.glob("*/cluster.json"):
            command = [sys.executable, "-m", "jobrunner", "cluster", "down", "--dir", str(made.parent)]
            subprocess.run(command, stdout=subprocess.DEVNULL, check=False)  # Also on Ray.


def read(page: Path, directory: Path, replaced: dict[str, str] | None = None) -> None:
    """Do all that the page says. Raises what its Python raises, and AssertionError for a command or its output."""
    names: dict[str, Any] = {"__name__": "documentation"}
    printed = ""
    with clone(directory):
        shell = Shell()
        for (language, text), (following, expected) in pairwise([*blocks(page), ("", "")]):
            for old, new in {**REPLACED, **(replaced or {})}.items():
                text = text.replace(old, new)
            if language == "python":
                run_python(text, f"{page.name}: {text.splitlines()[0]}", names)
            elif language == "sh":
                typed = "".join(re.findall(r"^\(Pdb\) (.*\n)", expected, re.MULTILINE)) if following == "text" else ""
                printed = "".join(shell.run(command, typed) for command in commands(text) if is_run(command))
            elif language == "text":
                for line in text.splitlines():
                    pattern = ".*".join(map(re.escape, line.strip().split("...")))
                    assert line.startswith("(Pdb)") or re.search(pattern, printed), f"{line}\nis not in:\n{printed}"
        shell.close()


def run_python(text: str, name: str, names: dict[str, Any]) -> None:
    """Run a block after those before it, also one with `await`."""
    if saved := re.match(r"# (\w+\.py)\n", text):
        Path(saved[1]).write_text(text)
    result = eval(compile(text, name, "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names)
    if inspect.iscoroutine(result):
        asyncio.run(result)
