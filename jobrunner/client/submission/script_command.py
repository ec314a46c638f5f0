"""The command that runs the submitting script again, which the web UI offers if its job fails."""

import os
import shlex
import sys
from pathlib import Path

from jobrunner.protocol.secret_masking import HIDDEN, credentials_in, looks_secret, mask_command


def script_command() -> str:
    """Return the command with its secrets masked, or "" if this process is not a script of the user's."""
    file = getattr(sys.modules.get("__main__"), "__file__", None)
    # An installed program, such as a notebook's kernel or a scheduler's worker, does more than submit this job.
    if not file or not os.path.isfile(file) or Path(file).is_relative_to(sys.prefix):
        return ""
    try:
        directory = os.getcwd()
    except FileNotFoundError:
        return ""
    # A script's arguments need not have names, which would show what they are.
    arguments = [HIDDEN if looks_secret(argument) else argument for argument in sys.orig_argv[1:]]
    command = mask_command(["python", *arguments], credentials_in(os.environ))
    return f"cd {shlex.quote(directory)} && {command}" if directory.isprintable() else ""
