"""Real HDFS: a NameNode and two DataNodes of Hadoop's mini cluster, in one JVM."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from getpass import getuser
from pathlib import Path

import pytest

from tests.support.programs import hadoop

BLOCK_BYTES = 65_536


class MiniHdfs:
    """A running cluster. `urls` has its URL by scheme, and `env` lets clients find its configuration."""

    def __init__(self, process: "subprocess.Popen[str]", directory: Path) -> None:
        self._process, self._log = process, directory / "log"
        port, http_port = self._wait()
        self.urls = {"hdfs": f"hdfs://127.0.0.1:{port}", "webhdfs": f"webhdfs://{getuser()}@127.0.0.1:{http_port}"}
        self.env = {"HADOOP_CONF_DIR": str(directory)}
        for name, key, value in (
            ("core-site.xml", "fs.defaultFS", self.urls["hdfs"]),
            ("hdfs-site.xml", "dfs.namenode.http-address", f"0.0.0.0:{http_port}"),
        ):
            setting = f"<property><name>{key}</name><value>{value}</value></property>"
            (directory / name).write_text(f"<configuration>{setting}</configuration>")

    @contextmanager
    def name_node_down(self) -> Iterator[None]:
        """Stop the NameNode, and start it afterwards. It is then in safe mode until the DataNodes have reported."""
        self._send("stop")
        try:
            yield
        finally:
            self._send("start")

    def _send(self, command: str) -> None:
        print(command, file=self._process.stdin, flush=True)
        self._wait()

    def _wait(self) -> list[str]:
        for line in self._process.stdout or ():
            if line.startswith("ready"):
                return line.split()[1:]
        raise AssertionError(f"HDFS has exited: {self._log.read_text()[-3000:]}")


@contextmanager
def mini_hdfs(directory: Path) -> Iterator[MiniHdfs]:
    if not hadoop.is_available():
        pytest.skip("needs a JDK and Maven")
    class_path = hadoop.class_path(sources=[Path(__file__).with_name("MiniHdfs.java")])
    command = [*hadoop.JAVA, "-cp", class_path, "MiniHdfs", str(directory / "data")]
    with (
        open(directory / "log", "w") as log,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True) as process,
    ):
        try:
            yield MiniHdfs(process, directory)
        finally:
            process.kill()
