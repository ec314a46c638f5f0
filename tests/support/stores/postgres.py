"""A real PostgreSQL server, and PgBouncer."""

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import pytest

from jobrunner.cluster.directory import free_ports
from jobrunner.testing.local import wait_until

# The server asks this role for a password, once a test has created it. It trusts all others.
GUARDED_USER = "guarded"

_AUTHENTICATION = f"host all {GUARDED_USER} 127.0.0.1/32 scram-sha-256\nhost all all 127.0.0.1/32 trust\n"
_POOL = """
[databases]
* = host=127.0.0.1 port={server_port} user=postgres
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
auth_type = any
pool_mode = {mode}
default_pool_size = 1
query_wait_timeout = 20
"""


class Postgres:
    """A server whose superuser and first database are `postgres`. `programs` is the directory of `psql`."""

    def __init__(self, programs: Path, directory: str, *, user: str | None, fsync: bool, wal_level: str) -> None:
        self.programs = programs
        (self.port,) = free_ports("127.0.0.1", 1)
        self.url = f"postgresql://postgres@127.0.0.1:{self.port}/postgres"
        self._directory = directory
        self._user = user
        self._fsync = fsync
        self._wal_level = wal_level
        self._numbers = count()

    def start(self) -> None:
        port = str(self.port)
        serve = [self.programs / "postgres", "-D", "data", "-k", "", "-h", "127.0.0.1", "-p", port]
        serve += [
            "-c",
            f"fsync={self._fsync}",
            "-c",
            f"wal_level={self._wal_level}",
            "-c",
            "wal_retrieve_retry_interval=100",
        ]
        self._process = subprocess.Popen(serve, cwd=self._directory, user=self._user)
        wait_until(lambda: self._is_ready(self.port), what="PostgreSQL to start")

    def stop(self) -> None:
        """Stop all processes at once, without a checkpoint. The next start recovers as after a crash."""
        self._process.send_signal(signal.SIGQUIT)
        self._process.wait()

    def crash(self) -> None:
        """Crash and recover, which ends all sessions and empties all unlogged tables."""
        self.stop()
        self.start()

    def new_database(self) -> str:
        """Create an empty database, and return its URL."""
        import psycopg

        name = f"test_{next(self._numbers)}"
        with psycopg.connect(self.url, autocommit=True) as connection:
            connection.execute(f"CREATE DATABASE {name}")
        return f"postgresql://postgres@127.0.0.1:{self.port}/{name}"

    @contextmanager
    def pooled(self, url: str, *, mode: str) -> Iterator[str]:
        """Run PgBouncer with a single connection to a database, and yield its URL. Skips the test if it is missing."""
        program = shutil.which("pgbouncer") or shutil.which("/usr/sbin/pgbouncer")
        if program is None:
            pytest.skip("PgBouncer is not installed")
        (port,) = free_ports("127.0.0.1", 1)
        Path(self._directory, "pool.ini").write_text(_POOL.format(server_port=self.port, port=port, mode=mode))
        with subprocess.Popen([program, "--quiet", "pool.ini"], cwd=self._directory, user=self._user) as process:
            try:
                wait_until(lambda: self._is_ready(port), what="PgBouncer to start")
                yield url.replace(f":{self.port}/", f":{port}/")
            finally:
                process.kill()

    def _is_ready(self, port: int) -> bool:
        probe = [self.programs / "pg_isready", "--quiet", "--host=127.0.0.1", f"--port={port}", "--username=postgres"]
        return subprocess.call(probe) == 0


@contextmanager
def postgres(*, fsync: bool = False, wal_level: str = "replica", path: str | None = None) -> Iterator[Postgres]:
    """Run a new server, or skip the test if PostgreSQL is not installed. `path` is searched instead of PATH."""
    initdb = shutil.which("initdb", path=path) or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    if initdb is None:
        pytest.skip("PostgreSQL is not installed")
    programs = Path(initdb).resolve().parent
    # Other users cannot enter pytest's directories.
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        user = None
        # It refuses to run as root.
        if os.getuid() == 0:
            user = "nobody"
            shutil.chown(directory, user)
        create = [programs / "initdb", "--no-sync", "--auth=trust", "--username=postgres", "--encoding=UTF8", "data"]
        subprocess.run(create, cwd=directory, user=user, stdout=subprocess.DEVNULL, check=True)
        Path(directory, "data", "pg_hba.conf").write_text(_AUTHENTICATION)
        server = Postgres(programs, directory, user=user, fsync=fsync, wal_level=wal_level)
        try:
            server.start()
            yield server
        finally:
            server.stop()
