"""Runs a documentation page: every block in order, in one shell and one Python namespace, as in a fresh clone.

- A command must succeed, unless its comment says that it fails or exits with a non-zero status.
- A Python block that starts with `# NAME.py` is also saved as that file. A `test_NAME.py` is only saved,
  as is a `DIRECTORY/NAME.py`.
- The lines of a `text` block must appear in the output of the preceding commands and Python blocks; `...` matches
  any text. Text after `(Pdb)` is sent to the commands' stdin.
"""

import ast
import asyncio
import inspect
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from io import StringIO
from itertools import pairwise
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[3]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]

# These are run by tests/integration/e2e/test_recipes.py.
RECIPES = sorted((ROOT / "docs/recipes").glob("*.md"))

FIRST_PAGES = [ROOT / "README.md", ROOT / "docs/tutorial.md"]  # The pages that a new user follows.
# These pages are run by tests/integration/external_locks, tests/integration/stores and tests/integration/ray.
SERVER_PAGES = [ROOT / "docs/reference" / name for name in ("external-locks.md", "object-stores.md", "ray.md")]
SERVER_PAGES.append(ROOT / "docs/pipeline.md")

INSTALL = "python3 -m venv .venv && .venv/bin/pip install --quiet ."

# tests/integration/e2e/test_docs.py runs it unmodified once.
REPLACED = {INSTALL: f"ln -s {sys.prefix} .venv"}

# A build would leave files in this tree.
REPLACED['"$CLONE"'] = f"--editable {ROOT}"

NOT_RUN = {  # Command prefixes and reasons. tests/unit/test_documentation.py checks their files and options.
    "python3 -m venv .venv-test": "the test command itself",
    "pip install '.[": "the tests' own environment has these extras",
    "sudo ": "changes this machine",
    "docker ": "needs a Docker engine",
    "kubectl ": "needs Kubernetes",
    "sbatch ": "needs Slurm; tests/integration/slurm runs the script",
}
SIGPIPE = 141  # The exit status of `sort` when `head` closes the pipe.
MARK = "=== the command has ended with status"


def blocks(page: Path) -> list[tuple[str, str]]:
    """Return the language and text of every fenced block."""
    return re.findall(r"^```(\w*)\n(.*?)^```", page.read_text(), re.DOTALL | re.MULTILINE)


def commands(text: str) -> list[str]:
    """Return the commands of a shell block: one per line, with backslash continuations."""
    return [line for line in text.replace("\\\n", " ").splitlines() if line.strip() and not line.startswith("#")]


def is_run(command: str) -> bool:
    """Return whether to run a command here. Those for /etc/jobrunner run on isolated hosts in tests/faults/hosts."""
    return not command.startswith(tuple(NOT_RUN)) and "/etc/jobrunner" not in command


class Shell:
    """A single bash process for a whole page, so variables and the working directory persist across commands."""

    def __init__(self, *launcher: str) -> None:
        self._bash = subprocess.Popen(
            [*launcher, "bash", "--norc"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self.run(f"set -o pipefail; export PATH={Path(sys.executable).parent}:$PATH")

    def run(self, command: str, typed: str = "") -> str:
        """Run a command and return its output. Raises AssertionError if its exit status contradicts its comment."""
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
        raise AssertionError(f"the shell exited: {command}\n{printed}")

    def close(self) -> None:
        self._bash.communicate()


@contextmanager
def clone(directory: Path) -> Iterator[None]:
    """Work in a directory with the files that pages refer to, and stop any clusters that they leave running."""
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
            subprocess.run(command, stdout=subprocess.DEVNULL, check=False)  # Also stops clusters on Ray.


def read(page: Path, directory: Path, replaced: dict[str, str] | None = None) -> dict[str, Any]:
    """Run a page, and return the names that it defines.

    Propagates Python errors; raises AssertionError for a failed command or wrong output.
    """
    names: dict[str, Any] = {"__name__": "documentation"}
    printed = ""

    with clone(directory):
        shell = Shell()
        for (language, text), (following, expected) in pairwise([*blocks(page), ("", "")]):
            for old, new in {**REPLACED, **(replaced or {})}.items():
                text = text.replace(old, new)

            if language == "python":
                with redirect_stdout(StringIO()) as output:
                    run_python(text, f"{page.name}: {text.splitlines()[0]}", names)
                printed += output.getvalue()
            elif language == "sh" and "kubectl " in text:
                continue  # tests/faults/hosts/test_kubernetes.py runs these blocks.
            elif language == "sh":
                typed = "".join(re.findall(r"^\(Pdb\) (.*\n)", expected, re.MULTILINE)) if following == "text" else ""
                printed = "".join(shell.run(command, typed) for command in commands(text) if is_run(command))
            elif language == "text":
                for line in text.splitlines():
                    pattern = ".*".join(map(re.escape, line.strip().split("...")))
                    assert line.startswith("(Pdb)") or re.search(pattern, printed), f"{line}\nis not in:\n{printed}"

        shell.close()
    return names


def run_python(text: str, name: str, names: dict[str, Any]) -> None:
    """Run a block in the page's namespace, with support for top-level `await`."""
    if saved := re.match(r"# ([\w/]+\.py)\n", text):
        Path(saved[1]).write_text(text)
        if saved[1].startswith("test_") or "/" in saved[1]:
            return
    result = eval(compile(text, name, "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names)
    if inspect.iscoroutine(result):
        asyncio.run(result)
