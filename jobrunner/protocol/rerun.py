"""How to run a failed job again. The command line and the web UI both offer what this module returns."""

import re
import shlex
from collections.abc import Sequence

from jobrunner.protocol.secret_masking import COMMAND_CHARS_MAX, HIDDEN, VALUE_CHARS_MAX
from jobrunner.protocol.values import Value

# A file that the original shell has opened. In another shell, it is empty or something else. `sources` has it
# in angle brackets.
_DESCRIPTOR = re.compile(r"(?:--[\w-]+=|<)?(?:-|<stdin|/dev/stdin|/(?:dev|proc/\w+)/fd/\d+)>?")

_HADOOP_COMMANDS = ("jobrunner streaming ", "jobrunner mrjob ")  # These have no --resume.


class Rerun(Value, frozen=True):
    """How to run a job again. `command` is for a shell in the directory that the job was submitted from.

    It is null if no command is known to do what the original did, and `obstacle` may then say why. `resume_option` is
    the option that reuses the job's finished tasks, or null if the job has none. A command of `jobrunner` includes it.
    `cluster_options` are those with which a command finds the job's cluster.
    """

    command: str | None
    resume_option: str | None
    obstacle: str | None = None
    cluster_options: str = ""


def rerun_of(command: str, sources: Sequence[str]) -> Rerun:
    """Return how to run a job again, given the `command` and `sources` of its status."""
    if command.startswith("cd "):
        # A script's own command line. See `GetJob.wants_script`.
        _, _, arguments = command.partition(" && python ")
        obstacle = _obstacle_in(f"python {arguments}", sources)
        return Rerun(None if obstacle else command, "resume=True", obstacle)
    if not command.startswith("jobrunner "):
        return Rerun(None, "resume=True")

    words = _words_of(command)
    end = words.index("--") if "--" in words else len(words)
    is_trial = any(word.partition("=")[0] == "--limit" for word in words[:end])
    option = None if is_trial or command.startswith(_HADOOP_COMMANDS) else "--resume"
    if obstacle := _obstacle_in(command, sources):
        return Rerun(None, option, obstacle)
    if option and option not in words[:end]:
        words.insert(end, option)
    return Rerun(shlex.join(words), option)


def _obstacle_in(command: str, sources: Sequence[str]) -> str | None:
    """Return why a command, as `mask_command` has written it, would not do what the original did."""
    words = _words_of(command)
    values = [word.removeprefix("--param=").removeprefix("--set=").partition("=")[2] for word in words]
    if HIDDEN in command:
        return "its command has a secret"
    if _is_shortened(command, COMMAND_CHARS_MAX) or any(_is_shortened(value, VALUE_CHARS_MAX) for value in values):
        return "its command was too long to keep"
    if shlex.join(words) != command or not command.isprintable():
        return "its command has a control character"
    if any(map(_DESCRIPTOR.fullmatch, [*words, *sources])):
        return "it read a pipe"
    return None


def _is_shortened(text: str, chars_max: int) -> bool:
    return len(text) >= chars_max and text.endswith("...")


def _words_of(command: str) -> list[str]:
    try:
        return shlex.split(command)
    except ValueError:
        # It was shortened within quotes.
        return command.split()
