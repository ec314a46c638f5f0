"""Hosts that boot Debian under real systemd, each in a container with its own disk and address."""

import shlex
import shutil
import subprocess
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from jobrunner.data.storage.mounts import read_mounts
from jobrunner.testing.local import wait_until
from tests.faults.hosts.deployment import page_block
from tests.faults.hosts.namespaces import PATH, ROOT, start_init
from tests.support.programs.debian import CA_BUNDLE, debian_root
from tests.support.programs.privileges import ISOLATED, run

HOSTS = "abc"
CLONE = "/srv/clone"

_BOOT = """
mount -t tmpfs run /run
ip link add name switch up type bridge
number=0
for host in a b c; do
    number=$((number + 1))
    mkdir $host $host.upper $host.work
    mount -t overlay disk -o lowerdir=installed,upperdir=$host.upper,workdir=$host.work $host
    printf '127.0.0.1 localhost\\n10.79.0.1 a\\n10.79.0.2 b\\n10.79.0.3 c\\n' > $host/etc/hosts
    echo $host > $host/etc/hostname
    : > $host/etc/machine-id

    ip netns add $host
    ip link add name to-$host up master switch type veth peer name eth0 netns $host
    ip -n $host address add 10.79.0.$number/24 dev eth0
    ip -n $host link set dev eth0 up
    ip -n $host link set dev lo up
    (
        for group in $groups; do
            mkdir -p $group/$host
            echo 0 > $group/$host/cgroup.procs
        done
        exec systemd-nspawn --boot --directory=$host --network-namespace-path=/run/netns/$host --register=no \\
            --keep-unit --link-journal=no --resolv-conf=off --console=passive --bind="$PWD/shared:/mnt/shared"
    ) > $host.log 2>&1 &
done
"""


class BootedHosts:
    """The running hosts. The test sees their shared directory at `shared`."""

    def __init__(self, pid: int, shared: Path) -> None:
        self.shared = shared
        self._pid = pid

    def run(self, host: str, script: str, *, user: str = "root", check: bool = True) -> str:
        """Run a script in the clone, and return its output."""
        enter = ["nsenter", "--target", str(self._init_of(host)), "--mount", "--uts", "--ipc", "--net", "--pid"]
        argv = [*enter, "runuser", "--user", user, "--", "bash", "-ec", f"cd {CLONE}\n{script}"]
        done = subprocess.run(
            argv, env={"PATH": PATH, "USER": user}, capture_output=True, text=True, check=False, timeout=300
        )
        assert not (check and done.returncode), f"{host}: {script}\n{done.stdout}{done.stderr}"
        return done.stdout.strip()

    def has_booted(self, host: str) -> bool:
        is_active = "systemctl is-active multi-user.target"
        return self._init_of(host) is not None and self.run(host, is_active, check=False) == "active"

    def logs(self) -> str:
        return "\n".join(self.run(host, "journalctl --lines 30 --unit 'jobrunner*'", check=False) for host in HOSTS)

    def _init_of(self, host: str) -> int | None:
        for process in psutil.Process(self._pid).children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                if process.name() == "systemd" and f"--directory={host}" in process.parent().cmdline():
                    return process.pid
        return None


@contextmanager
def booted_hosts(directory: Path) -> Iterator[BootedHosts]:
    """Boot the hosts a, b and c, on which this checkout is installed as the guide's first step says."""
    _install(directory / "installed")
    (directory / "shared").mkdir()

    name = f"jobrunner-tests-{uuid.uuid4().hex}"
    mounts = read_mounts().values()
    groups = [f"{mount.point}/{name}" for mount in mounts if mount.kind == "cgroup2" or "name=systemd" in mount.options]
    variables = f"cd {shlex.quote(str(directory))}; groups={shlex.quote(' '.join(groups))}"
    init = start_init([*ISOLATED, "--net"], variables + _BOOT)
    try:
        hosts = BootedHosts(init.pid, directory / "shared")
        wait_until(lambda: all(map(hosts.has_booted, HOSTS)), timeout_s=200, what="the boot")
        yield hosts
    finally:
        init.communicate()
        run("find", *groups, "-depth", "-type", "d", "-delete")


def _install(root: Path) -> None:
    """Install once, before the boot, since the hosts cannot reach PyPI."""
    run("cp", "-a", debian_root(), root)
    for name in ("resolv.conf", "hosts"):
        shutil.copyfile(f"/etc/{name}", root / "etc" / name)

    clone = root / CLONE.lstrip("/")
    clone.mkdir()
    names = ("LICENSE", "README.md", "conf", "examples", "jobrunner", "pyproject.toml")
    run("cp", "-r", *(ROOT / name for name in names), clone)

    step = page_block("On every machine, in a clone").replace("[tls]", "[tls,delta]")
    (root / "etc/pip.conf").write_text(f"[global]\ncert = {CA_BUNDLE}\n")
    run(*ISOLATED, "env", "-i", f"PATH={PATH}", "chroot", root, "bash", "-ec", f"cd {CLONE}\n{step}")
