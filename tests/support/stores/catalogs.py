"""A real Iceberg catalog: the REST server of Iceberg's Java library, on PostgreSQL."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.programs import hadoop

ICEBERG_VERSION = "1.12.0"
POSTGRES_DRIVER = "org.postgresql:postgresql:42.7.15"

_REST_SERVER = (
    # It has the servlet.
    f"org.apache.iceberg:iceberg-core:{ICEBERG_VERSION}:tests",
    f"org.apache.iceberg:iceberg-core:{ICEBERG_VERSION}",
    f"org.apache.iceberg:iceberg-api:{ICEBERG_VERSION}",
    "org.eclipse.jetty.ee10:jetty-ee10-servlet:12.1.15",
    f"org.apache.hadoop:hadoop-client-api:{hadoop.VERSION}",
    f"org.apache.hadoop:hadoop-client-runtime:{hadoop.VERSION}",
    POSTGRES_DRIVER,
)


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
