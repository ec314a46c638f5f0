"""A private Slurm cluster in a temporary directory: munged, slurmctld, and one slurmd for each node, on loopback."""

import getpass
import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from jobrunner.cluster.directory import free_ports
from jobrunner.testing.local import wait_until

ROOT = Path(__file__).parents[3]
PATH = f"{Path(sys.executable).parent}:{os.environ['PATH']}:/usr/sbin"
PROGRAMS = ("munged", "slurmctld", "slurmd", "sbatch")
CPUS = 2  # Of each node.
_POLL_S = 1.0

_CONFIG = """
ClusterName=test
SlurmctldHost={host}(127.0.0.1)
SlurmctldPort={port}
CommunicationParameters=NoCtldInAddrAny,NoInAddrAny
SlurmUser={user}
SlurmdUser={user}
AuthInfo=socket={home}/munge.socket
StateSaveLocation={home}/state
SlurmdSpoolDir={home}/spool-%n
SlurmctldPidFile={home}/slurmctld.pid
SlurmdPidFile={home}/%n.pid
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
MailProg=/bin/true
SlurmdParameters=config_overrides
SchedulerParameters=batch_sched_delay=0
MessageTimeout=60
ReturnToService=2
FirstJobId={first_job}
PartitionName=all Nodes=ALL Default=YES
"""


def missing_programs() -> list[str]:
    return [name for name in PROGRAMS if not shutil.which(name, path=PATH)]


def poll(condition: Callable[[], object], *, timeout_s: float, what: str) -> None:
    """Like `wait_until`, for a condition that starts a process or opens a connection."""

    def after_pause() -> object:
        time.sleep(_POLL_S)
        return condition()

    wait_until(after_pause, timeout_s=timeout_s, what=what)


class Slurm(ExitStack):
    """Jobs get `scratch` as their TMPDIR. `home` must be short, because sockets are created below it."""

    def __init__(self, home: Path) -> None:
        super().__init__()
        self.scratch = home / "tmp"
        self._home = home
        self._environment = os.environ | {
            "PATH": PATH,
            "PYTHONPATH": str(ROOT),
            "SLURM_CONF": str(home / "slurm.conf"),
            "TMPDIR": str(self.scratch),
        }

    def start(self, nodes: int) -> None:
        home = self._home
        self.scratch.mkdir()
        (home / "state").mkdir()
        self._write_config(nodes)
        (home / "munge.key").touch(mode=0o600)
        (home / "munge.key").write_bytes(os.urandom(128))
        files = [f"--{kind}-file={home}/munge.{kind}" for kind in ("key", "pid", "seed")]
        self._start_daemon("munged", ["munged", "--foreground", "--force", f"--socket={home}/munge.socket", *files])
        wait_until((home / "munge.socket").exists, what="munged")
        self._start_daemon("slurmctld", ["slurmctld", "-D"])
        for number in range(nodes):
            self._start_daemon(f"n{number}", ["slurmd", "-D", "-N", f"n{number}"])
        self.callback(self._cancel_jobs)
        poll(lambda: self.run("sinfo", "-h", "-o", "%D %t") == f"{nodes} idle", timeout_s=90, what="idle nodes")

    def _write_config(self, nodes: int) -> None:
        port, *node_ports = free_ports("127.0.0.1", 1 + nodes)
        host = socket.gethostname().partition(".")[0]
        # The script derives its ports from the job id, so test runs on one machine should use different ids.
        text = _CONFIG.format(host=host, port=port, user=getpass.getuser(), home=self._home, first_job=port)
        for number, node_port in enumerate(node_ports):
            text += f"NodeName=n{number} NodeHostname={host} NodeAddr=127.0.0.1 Port={node_port} CPUs={CPUS}\n"
        (self._home / "slurm.conf").write_text(text)

    def _start_daemon(self, name: str, argv: list[str]) -> None:
        with (self._home / f"{name}.log").open("wb") as log:
            process = subprocess.Popen(argv, env=self._environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.callback(process.wait)
        self.callback(process.terminate)

    def _cancel_jobs(self) -> None:
        self.run("scancel", "--partition", "all")
        self.wait_for_jobs()

    def wait_for_jobs(self) -> None:
        poll(lambda: not self.run("squeue", "-h"), timeout_s=200, what="the end of all jobs")

    def run(self, *argv: str) -> str:
        """Run one of Slurm's commands, and return its output."""
        done = subprocess.run(argv, env=self._environment, capture_output=True, text=True, timeout=120, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def submit(self, *arguments: str, nodes: int) -> str:
        """Submit conf/slurm.sbatch with a time limit of an hour, and return Slurm's job id."""
        options = [f"--nodes={nodes}", "--time=60", f"--output={self._home}/job-%j.log", "--parsable"]
        return self.run("sbatch", *options, str(ROOT / "conf/slurm.sbatch"), *arguments)

    def output(self, job: str) -> str:
        return (self._home / f"job-{job}.log").read_text()

    def wait(self, job: str) -> int:
        """Wait for the end of a job, and return its exit status. Fails if Slurm had to end it."""
        self.wait_for_jobs()
        words = self.run("scontrol", "show", "job", job).split()
        fields = dict(word.split("=", 1) for word in words if "=" in word)
        assert fields["JobState"] in ("COMPLETED", "FAILED"), fields
        status, signal = fields["ExitCode"].split(":")
        assert signal == "0", fields
        return int(status)

    def logs(self) -> str:
        return "".join(f"--- {log.name}\n{log.read_text()[-4_000:]}" for log in sorted(self._home.glob("*.log")))
