"""How to run a failed job again. The command line and the web UI both offer what this module returns."""

import re
import shlex
from collections.abc import Sequence

from jobrunner.protocol.values import Value

# The marks of a command that was changed for display: a masked secret, a shortened value, an escaped character.
_CHANGED = re.compile(r"\*\*\*|\.\.\.(?:[' ]|\Z)|\\x[0-9a-f]{2}|\\u[0-9a-f]{4}")

# A file that the original shell has opened. In another shell, it is empty or something else. `sources` has it
# in angle brackets.
_DESCRIPTOR = re.compile(r"(?:--[\w-]+=|<)?(?:-|<stdin|/dev/stdin|/(?:dev|proc/\w+)/fd/\d+)>?")

_HADOOP_COMMANDS = ("jobrunner streaming ", "jobrunner mrjob ")  # These have no --resume.


class Rerun(Value, frozen=True):
    """How to run a job again. `command` is for a shell in the directory that the job was submitted from.

    It is null if no command is known to do what the original did. `resume_option` is the option that reuses the job's
    finished tasks, and which `command` includes, or null if the job has none.
    """

    command: str | None
    resume_option: str | None


def rerun_of(command: str, sources: Sequence[str]) -> Rerun:
    """Return how to run a job again, given the `command` and `sources` of its status."""
    if not command.startswith("jobrunner "):
        return Rerun(None, "resume=True")

    words = _words_of(command)
    end = words.index("--") if "--" in words else len(words)
    is_trial = any(word.partition("=")[0] == "--limit" for word in words[:end])
    option = None if is_trial or command.startswith(_HADOOP_COMMANDS) else "--resume"

    # A terminal shows a tab as spaces, which is what a user would copy.
    is_exact = shlex.join(words) == command and command.isprintable() and not _CHANGED.search(command)
    reads_pipe = any(map(_DESCRIPTOR.fullmatch, [*words, *sources]))
    if reads_pipe or not is_exact:
        return Rerun(None, option)
    if option and option not in words[:end]:
        words.insert(end, option)
    return Rerun(shlex.join(words), option)


def _words_of(command: str) -> list[str]:
    try:
        return shlex.split(command)
    except ValueError:
        # It was shortened within quotes.
        return command.split()
