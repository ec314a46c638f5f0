"""A cluster with TLS on separate hosts, set up as in docs/reference/deploy.md and run by the units in conf/.

    def test_something(deploy: Deploy) -> None:
        cluster = deploy(masters="abc", workers="abcde", unmounted="e")     # One letter for each host.
        counts = write_text(cluster.shared / "in")                          # Hosts see it at f"{SHARED}/in".
        cluster["d"].block_worker_port(drop=True)
        job = cluster.submit("examples/wordcount.py", f"{SHARED}/in", "--output", f"{SHARED}/out")
        cluster.leader().kill("master")
        cluster["b"].power_off()
        assert cluster.wait(job)["state"] == "committed"

The user ann runs commands on one more host, `cluster.client`, and the daemons run as the user jobrunner. Only three
things differ from real machines: the installation is a link to the tests' environment, both users may read all files,
and this module starts the units. test_systemd.py has none of these differences, but takes minutes.
"""

import collections
import json
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Literal

from jobrunner.testing.local import wait_until
from tests.faults.hosts.namespaces import SHARED, UIDS, Host, Switch
from tests.support.docs.documentation import ROOT, blocks
from tests.support.programs.privileges import as_user

Role = Literal["master", "worker"]
Deploy = Callable[..., "Deployment"]  # The fixture `deploy`, with the arguments of `Deployment.start`.

MASTER_PORT, WORKER_PORT = 7100, 7200
SETTINGS = {"worker.slots": 1, "session.ttl_ms": 4000, "session.heartbeat_ms": 400, "attempt.speculation_percent": 0}
INSTALL = "sudo python3 -m venv /opt/jobrunner && sudo /opt/jobrunner/bin/pip install --quiet '.[tls]'"
_LOG_CHARS = 6_000

# Tests poll, and each query makes a TLS handshake.
_QUERY_PAUSE_S = 0.1

_STAND_INS = {
    "sudo": 'exec "$@"',
    "useradd": 'for name; do :; done; echo "$name:x:990:990::/:/bin/sh" >> /etc/passwd',
    "systemctl": '[ "$1 $2" = "enable --now" ] && echo "$3" >> /etc/systemd/enabled',
}


def page_block(title: str) -> str:
    """Return the code block of docs/reference/deploy.md that starts with the comment `title`."""
    (text,) = [text for _, text in blocks(ROOT / "docs/reference/deploy.md") if text.startswith(f"# {title}")]
    return text


class Machine(Host):
    """A host with the units of a master, a worker, or both."""

    def start(self, role: Role, *, env: Mapping[str, str] = {}, restart: bool = False) -> None:
        """Start the unit, with extra `env` such as JOBRUNNER_FAILPOINTS. With `restart`, honour its Restart policy."""
        assert not self.is_running(role), f"the {role} of {self.name} is running"
        name, _, instance = self._units()[role].partition("@")
        text = (self.disk / f"etc/systemd/system/{name}{'@' if instance else ''}.service").read_text()
        unit = dict(re.findall(r"^(\w+)=(.*)$", text.replace("%i", instance), re.MULTILINE))
        final = unit["RestartPreventExitStatus"].replace(" ", "|") if restart else "*"
        defaults = " ".join(re.findall(r"^Environment=(.*)$", text, re.MULTILINE))

        script = f"""
            id {unit["User"]} > /dev/null || exit
            set -a; {defaults}
            {f". {unit['EnvironmentFile']}" if "EnvironmentFile" in unit else ""}
            cd /
            while :; do
                {shlex.join(as_user(UIDS[unit["User"]]))} {unit["ExecStart"]} &
                echo $! > /tmp/{role}.pid
                wait $!
                status=$?
                case $status in {final}) rm /tmp/{role}.pid;; esac
                echo "=== exit status $status"
                case $status in {final}) break;; esac
                sleep {unit["RestartSec"]}
            done"""

        exits = self.exits(role)
        self.run(f"setsid --fork bash -c {shlex.quote(script)} >> /tmp/{role}.log 2>&1", env=env)
        wait_until(lambda: self.is_running(role) or self.exits(role) != exits, what=f"a {role} on {self.name}")

    def is_running(self, role: Role) -> bool:
        """Return True while the daemon runs or is about to be restarted."""
        return self.is_up and (self.disk / f"tmp/{role}.pid").exists()

    def signal(self, role: Role, name: str) -> None:
        """Send a signal, such as STOP or CONT, to the daemon's main process."""
        self.run(f"kill -{name} $(cat /tmp/{role}.pid)")

    def kill(self, role: Role, name: str = "KILL") -> None:
        """Send a terminating signal to the daemon, and wait for it to exit."""
        exits = self.exits(role)
        self.signal(role, name)
        wait_until(lambda: self.exits(role) != exits, what=f"the exit of the {role} on {self.name}")

    def exits(self, role: Role) -> list[int]:
        """Return the daemon's exit statuses so far. Signal N yields 128 + N."""
        return [int(status) for status in re.findall(r"=== exit status (\d+)\n", self.log(role))]

    def power_on(self) -> None:
        """Boot, and start the enabled units."""
        for file in self.disk.glob("tmp/*.pid"):
            file.unlink()
        super().power_on()
        self.start_units()

    def start_units(self, *, restart: bool = False, env: Mapping[str, str] = {}) -> None:
        for role in self._units():
            self.start(role, env=env, restart=restart)

    def block_worker_port(self, *sources: Host, drop: bool = False) -> None:
        """Block inbound connections to the worker from `sources`, or from all other hosts. See `unblock`."""
        self.block(f"tcp dport {WORKER_PORT}", sources=sources, drop=drop)

    def log(self, role: Role) -> str:
        file = self.disk / f"tmp/{role}.log"
        return file.read_text(errors="replace") if file.exists() else ""

    def _units(self) -> dict[Role, str]:
        file = self.disk / "etc/systemd/enabled"
        names = file.read_text().split() if file.exists() else []
        return {"master" if "master" in name else "worker": name for name in names}


class Deployment:
    """The hosts of a cluster: `cluster["a"]`. The test sees their shared directory at `shared`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._switch: Switch | None = None
        self.hosts: dict[str, Machine] = {}
        self._processes = ExitStack()

    def start(
        self,
        *,
        masters: str = "abc",
        workers: str = "abc",
        unmounted: str = "",
        settings: Mapping[str, object] = {},
        restart: bool = False,
        env: Mapping[str, str] = {},
    ) -> None:
        """Follow docs/reference/deploy.md, and wait until all workers are live.

        `masters` is "abc" as documented, or the cheaper "a". Worker N runs on `workers[N]`. `unmounted` lists hosts
        without the shared directory. `restart` restarts daemons that exit, as systemd does. `env` adds variables for
        the daemons.
        """
        assert masters in ("a", "abc")
        self.masters, self.workers = masters, workers
        names = sorted({*masters, *workers})
        self._switch = Switch(self._directory, [*names, "client"])
        self.shared = self._switch.shared

        for name in (*names, "client"):
            self.hosts[name] = Machine(self._switch, name, mounted=name not in set(unmounted))
            self._install(self.hosts[name])
        self.client = self.hosts["client"]
        argv, pipe = ["/opt/jobrunner/bin/python", "-m", "tests.faults.hosts.commands"], subprocess.PIPE
        self._commands = self._processes.enter_context(self.client.popen(argv, user="ann", stdin=pipe, stdout=pipe))

        script = page_block("On your own machine")
        if masters == "a":
            script = re.sub(r" --address [bc]:\d+", "", script)
        variables = {f"JOBRUNNER_{key.upper().replace('.', '__')}": str(value)
                     for key, value in {**SETTINGS, **settings}.items()}  # fmt: skip
        for line in script.replace("\\\n", "").splitlines():
            user = "root" if line.startswith("sudo ") else "ann"
            self.client.run(line, user=user, env={"USER": "ann", **variables})

        for name in names:
            host = self.hosts[name]
            shutil.copy(self.client.disk / "tmp/home/cluster.tar", host.disk / "tmp/home")
            host.run(page_block("On every machine of the cluster"))
            for title, hosts in (("On the machine of master N", masters), ("On the machine of worker N", workers)):
                if name in hosts:
                    host.run(page_block(title), env={"N": str(hosts.index(name))})
            host.start_units(restart=restart, env=env)
        self.wait_for_workers(workers)

    def _install(self, host: Machine) -> None:
        for name, body in _STAND_INS.items():
            program = host.disk / "usr/local/bin" / name
            program.write_text(f"#!/bin/sh\n{body}\n")
            program.chmod(0o755)
        for name in ("conf", "examples"):
            (host.disk / "tmp/home" / name).symlink_to(ROOT / name)
        host.power_on()
        script = page_block("On every machine, in a clone")
        assert INSTALL in script
        host.run(script.replace(INSTALL, f"ln -s {shlex.quote(sys.prefix)} /opt/jobrunner"))

    def __getitem__(self, name: str) -> Machine:
        return self.hosts[name]

    def jobrunner(self, *arguments: str, check: bool = True) -> "subprocess.CompletedProcess[str]":
        """Run a command for this cluster on the client."""
        return self.client.run(["jobrunner", *arguments, "--dir", "/etc/jobrunner"], user="ann", check=check)

    def submit(self, *arguments: str) -> str:
        """Submit a job, and return its id."""
        return self.jobrunner("submit", *arguments).stdout.strip()

    def _query(self, *arguments: str) -> tuple[int, str, str]:
        """Run a command in the client's resident process. Return its exit status, stdout and stderr."""
        time.sleep(_QUERY_PAUSE_S)
        assert self._commands.stdout is not None
        print(json.dumps([*arguments, "--dir", "/etc/jobrunner"]), file=self._commands.stdin, flush=True)
        status, stdout, stderr = json.loads(self._commands.stdout.readline())
        return status, stdout, stderr

    def status(self, job: str | None = None) -> Any:
        """Return the JSON status of a job, or of the cluster."""
        status, stdout, stderr = self._query(*(("status", job) if job else ("cluster", "status")), "--json")
        assert status == 0, stdout + stderr
        return json.loads(stdout)

    def wait(self, job: str, timeout_s: float = 150) -> Any:
        """Wait until a job reaches any final state or the timeout expires. Return its status."""
        self._query("wait", job, "--timeout", str(timeout_s))
        return self.status(job)

    def leader(self) -> Machine:
        return self.hosts[self.masters[self.status()["leader"]]]

    def wait_for_workers(self, names: str) -> None:
        """Wait until exactly the workers on these hosts are live."""

        def are_live() -> bool:
            status, stdout, _ = self._query("cluster", "status", "--json")
            workers = json.loads(stdout)["workers"] if status == 0 else []
            return sorted(worker["host"] for worker in workers if worker["state"] == "live") == sorted(names)

        wait_until(are_live, timeout_s=150, what=f"live workers on {names!r}")

    def logs(self) -> str:
        """Return the tail of each daemon's log."""
        logs = [(name, role, host.log(role)) for name, host in self.hosts.items() for role in ("master", "worker")]
        return "".join(f"--- {role} on {name}\n{text[-_LOG_CHARS:]}" for name, role, text in logs if text)

    def close(self) -> None:
        for host in self.hosts.values():
            host.power_off()
        self._processes.close()
        if self._switch is not None:
            self._switch.close()


def write_text(directory: Path, *, files: int = 60) -> dict[str, int]:
    """Copy modules of Python's standard library to `directory`, and count their words as `read_counts` sees them."""
    directory.mkdir(parents=True)
    counts: collections.Counter[str] = collections.Counter()
    for source in sorted(Path(sysconfig.get_path("stdlib")).glob("[a-z]*.py"))[:files]:
        shutil.copy(source, directory / f"{source.stem}.txt")
        counts.update(source.read_text(encoding="utf-8").replace("\\", "\\\\").split())  # As escaped in text output.
    return dict(counts)


# The last file blocks its map until the test creates the file `go`, so the job cannot end before the fault.
HELD_JOB = f"""
import os, time
from jobrunner import Job, Sum

def words(line):
    while line == "HOLD" and not os.path.exists("{SHARED}/go"):
        time.sleep(0.05)
    return [(word, 1) for word in line.split()]

job = Job(map=words, reduce=Sum())
"""
