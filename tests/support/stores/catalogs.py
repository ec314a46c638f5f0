"""Real servers for Iceberg catalogs: PostgreSQL, and the REST server of Iceberg's Java library."""

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from jobrunner.cluster.directory import free_ports
from jobrunner.testing.local import wait_until
from tests.support import hadoop

ICEBERG_VERSION = "1.12.0"
POSTGRES_DRIVER = "org.postgresql:postgresql:42.7.15"

_REST_SERVER = (
    f"org.apache.iceberg:iceberg-core:{ICEBERG_VERSION}:tests",  # It has the servlet.
    f"org.apache.iceberg:iceberg-core:{ICEBERG_VERSION}",
    f"org.apache.iceberg:iceberg-api:{ICEBERG_VERSION}",
    "org.eclipse.jetty.ee10:jetty-ee10-servlet:12.1.15",
    f"org.apache.hadoop:hadoop-client-api:{hadoop.VERSION}",
    f"org.apache.hadoop:hadoop-client-runtime:{hadoop.VERSION}",
    POSTGRES_DRIVER,
)


@contextmanager
def postgres() -> Iterator[int]:
    """Run PostgreSQL, and yield its port. The user and the database are `postgres`, and there is no password."""
    initdb = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    if initdb is None:
        pytest.skip("PostgreSQL is not installed")
    programs = Path(initdb).resolve().parent
    user = "nobody" if os.getuid() == 0 else None  # It refuses to run as root.
    (port,) = free_ports("127.0.0.1", 1)
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:  # Other users cannot enter pytest's directories.
        if user is not None:
            shutil.chown(directory, user)
        create = [programs / "initdb", "--no-sync", "--auth=trust", "--username=postgres", "--encoding=UTF8", "data"]
        subprocess.run(create, cwd=directory, user=user, stdout=subprocess.DEVNULL, check=True)
        serve = [programs / "postgres", "-D", "data", "-F", "-k", "", "-h", "127.0.0.1", "-p", str(port)]
        probe = [programs / "pg_isready", "--quiet", "--host=127.0.0.1", f"--port={port}", "--username=postgres"]
        with subprocess.Popen(serve, cwd=directory, user=user) as process:
            try:
                wait_until(lambda: subprocess.call(probe) == 0, what="PostgreSQL to start")
                yield port
            finally:
                process.send_signal(signal.SIGQUIT)  # It stops its children at once.


def jdbc_uri(postgres_port: int) -> str:
    return f"jdbc:postgresql://127.0.0.1:{postgres_port}/postgres?user=postgres"


@contextmanager
def rest_catalog(warehouse: Path, postgres_port: int) -> Iterator[str]:
    """Run the REST server for the catalog `default` in PostgreSQL, and yield its URI."""
    if not hadoop.is_available():
        pytest.skip("needs a JDK and Maven")
    class_path = hadoop.class_path(_REST_SERVER, sources=[Path(__file__).with_name("RestCatalog.java")])
    command = [*hadoop.JAVA, "-cp", class_path, "RestCatalog", jdbc_uri(postgres_port), warehouse.as_uri()]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            port = process.stdout.readline().strip()
            assert port, "the REST server has exited"
            yield f"http://127.0.0.1:{port}"
        finally:
            process.kill()
