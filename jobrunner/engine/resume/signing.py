"""The key that signs finished work in a checkpoint that others may be able to write to.

Map output contains pickles, so whoever can forge it can run code in the tasks that read it. A local directory that only
this user can write to needs no signatures. The permissions of a remote store cannot be checked.

    the user's key file ──HMAC of user and output──► the key in a job's plan ──HMAC──► a signature for each 64 KiB
"""

import contextlib
import hmac
import logging
import os
import secrets
import tempfile

from jobrunner.data.storage.permissions import make_output_directories
from jobrunner.data.storage.urls import is_local
from jobrunner.engine.resume.stores import checkpoint_store
from jobrunner.support.errors import SpecError
from jobrunner.support.settings.structs import ResumeSection
from jobrunner.support.system.ownership import other_writers, other_writers_along

logger = logging.getLogger(__name__)

_KEY_BYTES = 32


def key_file(settings: ResumeSection) -> str:
    config = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    return os.path.expanduser(settings.key_file) or os.path.join(config, "jobrunner", "checkpoint.key")


def checkpoint_key(checkpoint: str, scope: str, settings: ResumeSection) -> str:
    """Return the signing key for a scope (a user and an output), or "" for a private checkpoint. Raises SpecError."""
    if is_local(checkpoint):
        root = checkpoint_store(checkpoint).url

        # The first use of the store reports the error.
        with contextlib.suppress(OSError):
            make_output_directories(root)
        if not other_writers_along(root):
            return ""
    path = key_file(settings)
    try:
        secret = _read_or_create(path)
    except OSError as error:
        raise SpecError(f"resume.key_file: cannot use {path}: {error.strerror}; name another file") from error
    if len(secret) < _KEY_BYTES:
        raise SpecError(f"resume.key_file must have at least {_KEY_BYTES} bytes, but {path} has {len(secret)}")
    if reason := other_writers(path):
        raise SpecError(f"resume.key_file must be a file that only you can write to, but {reason}")
    return hmac.digest(secret, scope.encode(), "sha256").hex()


def _read_or_create(path: str) -> bytes:
    if not os.path.exists(path):
        directory = os.path.dirname(os.path.abspath(path))
        os.makedirs(directory, mode=0o700, exist_ok=True)
        with tempfile.NamedTemporaryFile("w", dir=directory) as new, contextlib.suppress(FileExistsError):
            print(secrets.token_hex(_KEY_BYTES), file=new, flush=True)
            os.fsync(new.fileno())
            # If several runs race, only the first creates the key.
            os.link(new.name, path)
            logger.warning("checkpoint: created the key %s; to resume on another machine, copy it there", path)
    with open(path, "rb") as file:
        return file.read().strip()
