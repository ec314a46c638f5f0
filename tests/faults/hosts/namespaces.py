"""Simulated hosts on one machine, each in its own network, mount, UTS and PID namespaces. Independent of jobrunner.

    test --> switch: a network namespace with a bridge
               |-- a: eth0 10.77.0.1, its own /etc, /opt, /mnt, /tmp and /usr/local/bin, a firewall
               '-- b: eth0 10.77.0.2 ...

All other paths are shared with the machine. The first process of each namespace reads a pipe from the test, so the
kernel removes all processes, mounts and links when the test exits, even on SIGKILL.
"""

import os
import shlex
import shutil
import subprocess
import sys
import uuid
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.support.programs.privileges import as_user

ROOT = Path(__file__).parents[3]

# Where hosts mount the shared directory. On a host without the mount it is an empty directory.
SHARED = "/mnt/shared"

PATH = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
COMMAND_TIMEOUT_S = 200

_PRIVATE = ("usr/local/bin", "etc", "mnt", "opt", "tmp")

# Where a host finds the machine's /etc, and the shared directory before it is mounted.
_MACHINE = "/opt/.machine"

_OWN_IN_ETC = ("hosts", "hostname", "machine-id", "resolv.conf", "passwd", "group", "systemd", "jobrunner")

# If SIGCHLD is ignored, the kernel reaps the orphans.
_INIT = "exec env --ignore-signal=CHLD cat"

# The submitter and the daemons have nothing in common but what all users may do.
UIDS = {"ann": 1000, "jobrunner": 990}


def _enter(pid: int, *kinds: str) -> list[str]:
    return ["nsenter", "--target", str(pid), *kinds]


def start_init(argv: list[str], setup: str) -> "subprocess.Popen[bytes]":
    """Create namespaces with `argv`, and run `setup` in them. They last until the process's stdin is closed."""
    pipe = subprocess.PIPE
    script = f"{setup}\necho ready\n{_INIT}"
    init = subprocess.Popen(
        [*argv, "sh", "-ec", script], stdin=pipe, stdout=pipe, stderr=pipe, env={"PATH": PATH}, start_new_session=True
    )
    assert init.stdout is not None
    assert init.stdout.readline() == b"ready\n", init.communicate()[1].decode()
    return init


class Switch:
    """The network that joins the hosts, and the directory `shared` that they can mount."""

    def __init__(self, directory: Path, names: Sequence[str]) -> None:
        self.directory = directory
        self.shared = directory / "storage"
        self.shared.mkdir(parents=True)
        self.shared.chmod(0o777)
        self.addresses = {name: f"10.77.0.{number}" for number, name in enumerate(names, 1)}
        self._init = start_init(["unshare", "--net"], "ip link add name switch up type bridge")
        self.enter = _enter(self._init.pid, "--net")

    def run(self, script: str) -> None:
        subprocess.run([*self.enter, "sh", "-ec", script], env={"PATH": PATH}, check=True)

    def close(self) -> None:
        self._init.communicate()


class Host:
    """A host. Its disk and its mount configuration survive `power_off`."""

    def __init__(self, switch: Switch, name: str, *, mounted: bool = True) -> None:
        self.name, self.address, self.mounted = name, switch.addresses[name], mounted
        self.disk = switch.directory / name  # The host's /etc/x is `disk / "etc/x"` for the test.
        self._switch = switch
        self._init: subprocess.Popen[bytes] | None = None
        self._install()

    @property
    def is_up(self) -> bool:
        return self._init is not None

    def popen(
        self, argv: Sequence[str], *, user: str = "root", env: Mapping[str, str] = {}, **options: object
    ) -> "subprocess.Popen[str]":
        """Start a program on this host, in /tmp/home. `options` are those of Popen."""
        assert self._init is not None, f"{self.name} is powered off"
        pid = self._init.pid
        enter = _enter(pid, "--net", "--mount", "--uts", f"--pid=/proc/{pid}/ns/pid_for_children")
        if user != "root":
            enter += as_user(UIDS[user])
        environ = {"PATH": PATH, "HOME": "/tmp/home", "USER": user, "LANG": "C.UTF-8", "PYTHONPATH": str(ROOT)}
        environ |= {"SSL_CERT_FILE": os.devnull, **env}  # See tests/conftest.py.
        return subprocess.Popen([*enter, "env", "--chdir=/tmp/home", *argv], env=environ, text=True, **options)

    def run(
        self, command: str | Sequence[str], *, user: str = "root", env: Mapping[str, str] = {}, check: bool = True
    ) -> "subprocess.CompletedProcess[str]":
        """Run a shell script or an argument list on this host, and capture its output."""
        argv = ["bash", "-euo", "pipefail", "-c", command] if isinstance(command, str) else command
        pipe = subprocess.PIPE
        process = self.popen(argv, user=user, env=env, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe)
        stdout, stderr = process.communicate(timeout=COMMAND_TIMEOUT_S)
        assert not (check and process.returncode), f"{self.name}: {command}: {process.returncode}\n{stdout}{stderr}"
        return subprocess.CompletedProcess(argv, process.returncode, stdout, stderr)

    def received_bytes(self) -> int:
        """Return how much the host has received from other hosts since it was powered on."""
        assert self._init is not None, f"{self.name} is powered off"
        _, _, counters = Path(f"/proc/{self._init.pid}/net/dev").read_text().partition("eth0:")
        return int(counters.split()[0])

    def mount(self) -> None:
        """Mount the shared directory, including for running processes."""
        self.run(f"mount --bind {_MACHINE}/shared {SHARED}")
        self.mounted = True

    def unmount(self) -> None:
        """Unmount the shared directory. Open files stay usable, and an empty directory remains."""
        self.run(f"umount --lazy {SHARED}")
        self.mounted = False

    def block(self, match: str, *, sources: Sequence["Host"] = (), drop: bool = False) -> None:
        """Reject or silently drop the incoming TCP packets of other hosts that match an nftables expression.

        This also breaks open connections. `sources`: only the packets of these hosts.
        """
        source = f"ip saddr {{ {', '.join(host.address for host in sources)} }}" if sources else ""
        verdict = "drop" if drop else "reject with tcp reset"
        self.run(["nft", f"add rule inet firewall faults iifname eth0 meta l4proto tcp {source} {match} {verdict}"])

    def unblock(self) -> None:
        self.run("nft flush chain inet firewall faults")

    def power_off(self) -> None:
        """Kill all processes. The link goes down first, so that other hosts see timeouts rather than resets."""
        if self._init is not None:
            self._switch.run(f"ip link delete dev to-{self.name}")
            self._init.communicate()
            self._init = None

    def power_on(self) -> None:
        assert self._init is None, f"{self.name} is already powered on"
        unshare = ["unshare", "--net", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"]
        self._init = start_init([*self._switch.enter, *unshare], self._boot_script())
        mac = f"02:00:00:00:00:{int(self.address.rpartition('.')[2]):02x}"  # Constant, for the others' ARP caches.
        self._switch.run(
            f"ip link add name to-{self.name} up master switch type veth "
            f"peer name eth0 address {mac} netns {self._init.pid}"
        )
        self.run(f"ip address add {self.address}/24 dev eth0; ip link set dev eth0 up")

    def _install(self) -> None:
        for name in (*_PRIVATE, "tmp/home", "etc/systemd/system", SHARED, f"{_MACHINE}/etc", f"{_MACHINE}/shared"):
            (self.disk / name.lstrip("/")).mkdir(parents=True, exist_ok=True)
        (self.disk / "tmp").chmod(0o1777)
        (self.disk / "tmp/home").chmod(0o777)
        etc = self.disk / "etc"
        for entry in Path("/etc").iterdir():
            if entry.name not in _OWN_IN_ETC:
                (etc / entry.name).symlink_to(entry.readlink() if entry.is_symlink() else f"{_MACHINE}{entry}")

        # The base of the tests' virtual environment may be here.
        for entry in Path("/usr/local/bin").glob("python*"):
            shutil.copy(entry, self.disk / "usr/local/bin", follow_symlinks=False)
        # As on Debian, a host's own name resolves to a loopback address.
        addresses = {"localhost": "127.0.0.1", **self._switch.addresses, self.name: "127.0.1.1"}
        (etc / "hosts").write_text("".join(f"{address} {name}\n" for name, address in addresses.items()))
        (etc / "hostname").write_text(f"{self.name}\n")
        (etc / "machine-id").write_text(f"{uuid.uuid4().hex}\n")
        (etc / "resolv.conf").write_text("")
        (etc / "passwd").write_text("root:x:0:0::/tmp/home:/bin/sh\nann:x:1000:1000::/tmp/home:/bin/sh\n")
        (etc / "group").write_text("root:x:0:\nann:x:1000:\n")

    def _boot_script(self) -> str:
        (self.disk / "boot_id").write_text(f"{uuid.uuid4()}\n")
        lines = [
            f"cd {shlex.quote(str(self.disk))}",
            f"hostname {self.name}",
            "mount --bind boot_id /proc/sys/kernel/random/boot_id",
            "mount -t tmpfs shm /dev/shm",
            f"mount --rbind /etc .{_MACHINE}/etc",
            f"mount --bind ../storage .{_MACHINE}/shared",
        ]

        for path in map(shlex.quote, _hidden_code()):
            lines.append(f"mkdir -p .{path}; mount --rbind {path} .{path}")
        # Relative paths, because the disk itself may be below /tmp.
        lines += [f"mount --no-canonicalize --rbind {name} /{name}" for name in _PRIVATE]
        if self.mounted:
            lines.append(f"mount --bind {_MACHINE}/shared {SHARED}")

        lines += [
            "ip link set dev lo up",
            # The first rule turns connection tracking on, so that later rules know who opened a connection.
            "nft 'add table inet firewall; add chain inet firewall faults; "
            "add chain inet firewall input { type filter hook input priority 0; }; "
            "add rule inet firewall input ct state invalid counter; add rule inet firewall input jump faults'",
        ]
        return "\n".join(lines)


def _hidden_code() -> list[str]:
    """Return the directories of Python, its packages and this project that a host's private directories would hide."""
    paths = {Path(path) for path in (ROOT, sys.prefix, sys.base_prefix, *sys.path) if os.path.isabs(path)}
    hidden = {path for path in paths if path.is_dir() and any(Path("/", name) in path.parents for name in _PRIVATE)}
    return sorted(str(path) for path in hidden if not hidden.intersection(path.parents))
