"""Helpers that run the commands of the systemd units in conf/."""

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from jobrunner.cli.discovery import ClusterOptions, settings_of
from jobrunner.cluster.directory import create_cluster_dir, free_ports

ROOT = Path(__file__).parents[3]
CONF = ROOT / "conf"


@contextmanager
def machines(home: Path, settings: list[str]) -> Iterator[Path]:
    """Create a cluster's files with `cluster init`. Prints the daemons' logs if the test fails."""
    files = home / "files"
    addresses = [f"127.0.0.1:{port}" for port in free_ports("127.0.0.1", 3)]
    resolved = settings_of(ClusterOptions(), config=None, sets=settings)
    create_cluster_dir(files, resolved, workers=0, slots=1, addresses=addresses)
    try:
        yield files
    except BaseException:
        for log in home.glob("*.log"):
            print(f"--- {log.name}\n{log.read_text()[-5000:]}")
        raise


def daemon(home: Path, name: str, argv: list[str], env: dict[str, str]) -> "subprocess.Popen[bytes]":
    with (home / f"{name}.log").open("wb") as log:
        environ = {**os.environ, **env}
        return subprocess.Popen(argv, stdout=log, stderr=log, env=environ, start_new_session=True)


def exec_start(unit: str, machine: Path, **names: str) -> list[str]:
    """Return a unit's command for a machine whose /etc/jobrunner is `machine`."""
    line = re.search(r"^ExecStart=(.*)$", (CONF / unit).read_text(), re.M)
    assert line is not None
    text = line[1].replace("/etc/jobrunner", str(machine))
    for name, value in names.items():
        text = text.replace("%i" if name == "instance" else f"${{{name}}}", value)
    program, *words = shlex.split(text)
    assert program.endswith("/bin/jobrunner")
    return [sys.executable, "-m", "jobrunner", *words]
