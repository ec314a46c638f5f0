"""Running tests that need root, without changing anything outside their own namespaces."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

# When the command exits, or pytest dies, the kernel removes all of its processes and mounts.
ISOLATED = ["setpriv", "--pdeathsig", "KILL", "unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]


def require_root(*programs: str, devices: tuple[str, ...] = ()) -> None:
    """Skip the test unless it runs as root, with namespaces and these programs and devices. As root in CI, fail."""
    if os.geteuid() != 0:
        pytest.skip("needs root, to mount file systems and to act as several users")

    missing = [program for program in ("setpriv", "unshare", *programs) if not shutil.which(program)]
    missing += [device for device in devices if not os.path.exists(device)]
    if not missing and subprocess.run([*ISOLATED, "--net", "true"], check=False).returncode:
        missing = ["permission to create namespaces"]

    if missing:
        end_test = pytest.fail if os.environ.get("CI") == "true" else pytest.skip
        end_test(f"needs {', '.join(missing)}: see tests/README.md")


def run(*command: str | Path) -> None:
    """Run a command that must succeed. pytest shows its output otherwise."""
    subprocess.run(command, stdin=subprocess.DEVNULL, check=True)


def as_user(uid: int) -> list[str]:
    """Return the prefix of a command that runs as this user.

    The user may read all files, since Python or the checkout may be private to root, but has no other privilege.
    """
    capability = ["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"]
    return ["setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups", *capability]
