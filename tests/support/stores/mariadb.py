"""A real MariaDB server."""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from jobrunner.testing.local import wait_until


@contextmanager
def mariadb() -> Iterator[str]:
    """Run a new server with the database `test`, and yield the path of its socket. Skips the test if it is missing."""
    program = shutil.which("mariadbd") or shutil.which("/usr/sbin/mariadbd")
    if program is None:
        pytest.skip("MariaDB is not installed")

    # The path of a socket must be short.
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        socket = Path(directory, "socket")
        Path(directory, "test").mkdir()
        command = [program, "--no-defaults", f"--datadir={directory}", f"--tmpdir={directory}", f"--socket={socket}"]
        command += ["--skip-networking", "--skip-grant-tables", "--innodb-log-file-size=8M"]
        if os.getuid() == 0:
            command.append("--user=root")

        with subprocess.Popen(command) as server:
            try:
                ping = ["mariadb-admin", "--no-defaults", f"--socket={socket}", "--silent", "ping"]
                wait_until(lambda: subprocess.call(ping) == 0, what="MariaDB to start")
                yield str(socket)
            finally:
                server.kill()
