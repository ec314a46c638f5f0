"""Real lock services, and their native clients for taking competing locks."""

import json
import os
import shutil
import signal
import socket
import subprocess
import threading
import time
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any, Protocol

import pytest

from jobrunner.cluster.directory import free_ports
from jobrunner.testing.local import wait_until

ZOOKEEPER = "/usr/share/java/zookeeper.jar"
CONSUL = shutil.which("consul") or ""


def free_port() -> int:
    return free_ports("127.0.0.1", 1)[0]


def accepts(port: int) -> bool:
    try:
        socket.create_connection(("127.0.0.1", port)).close()
    except OSError:
        return False
    return True


class ForeignLock(Protocol):
    """A lock that another tool requests when this object is created."""

    @property
    def has_requested(self) -> bool: ...
    @property
    def is_held(self) -> bool: ...
    def release(self) -> None: ...


class LockServer:
    """A lock server with persistent data. `holder` is how `status` describes the holder of a foreign lock."""

    kind = ""
    holder = ""

    def __init__(self, directory: Path) -> None:
        self.directory, self.port = directory, free_port()
        self.process: subprocess.Popen[bytes] | None = None
        self.start()

    @property
    def url(self) -> str:
        return f"{self.kind}://127.0.0.1:{self.port}/jobs"

    def command(self) -> list[str]:
        raise NotImplementedError

    def start(self) -> None:
        with (self.directory / "log").open("ab") as log:
            self.process = subprocess.Popen(self.command(), stdout=log, stderr=log)
        wait_until(lambda: accepts(self.port), what=f"the start of {self.kind}")

    def kill(self) -> None:
        assert self.process is not None
        self.process.kill()
        self.process.wait()

    def want(self, lock: str) -> ForeignLock:
        raise NotImplementedError

    def names(self, lock: str) -> list[str]:
        """Return the entries in a lock's queue."""
        raise NotImplementedError

    def revoke(self, lock: str) -> None:
        """Revoke the lock from its holder, or end the holder's session."""
        raise NotImplementedError


# --- etcd -------------------------------------------------------------------------------------------------------------


class Etcd(LockServer):
    kind = "etcd"
    holder = "lease "  # etcdctl stores no description.

    def command(self) -> list[str]:
        self.peer = getattr(self, "peer", None) or free_port()
        client, peer = f"http://127.0.0.1:{self.port}", f"http://127.0.0.1:{self.peer}"
        return ["etcd", "--data-dir", str(self.directory / "data"), "--listen-client-urls", client,
                "--advertise-client-urls", client, "--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer,
                "--initial-cluster", f"default={peer}", "--unsafe-no-fsync"]  # fmt: skip

    def control(self, *arguments: str) -> list[str]:
        return ["etcdctl", "--endpoints", f"127.0.0.1:{self.port}", *arguments]

    def ask(self, *arguments: str) -> list[str]:
        found = subprocess.run(self.control(*arguments), capture_output=True, text=True, env=ETCD_ENV, check=True)
        return found.stdout.split()

    def want(self, lock: str) -> ForeignLock:
        return EtcdctlLock(self, lock)

    def names(self, lock: str) -> list[str]:
        return self.ask("get", f"{lock}/", "--prefix", "--keys-only", "--sort-by=create")

    def revoke(self, lock: str) -> None:
        self.ask("lease", "revoke", self.names(lock)[0].rpartition("/")[2])


ETCD_ENV = {**os.environ, "ETCDCTL_API": "3"}


class EtcdctlLock:
    """A lock taken with `etcdctl lock`, which prints its key once it holds the lock."""

    def __init__(self, etcd: Etcd, lock: str) -> None:
        self._etcd, self._lock, self._before = etcd, lock, len(etcd.names(lock))
        self._path = etcd.directory / f"lock-{time.monotonic_ns()}"
        with self._path.open("wb") as file:
            self._process = subprocess.Popen(etcd.control("lock", lock), stdout=file, env=ETCD_ENV)

    @property
    def has_requested(self) -> bool:
        return len(self._etcd.names(self._lock)) > self._before

    @property
    def is_held(self) -> bool:
        return self._path.stat().st_size > 0

    def release(self) -> None:
        self._process.send_signal(signal.SIGINT)
        self._process.wait()


# --- ZooKeeper --------------------------------------------------------------------------------------------------------


class ZooKeeper(LockServer):
    kind = "zookeeper"
    holder = "host-7"

    def command(self) -> list[str]:
        config = self.directory / "zoo.cfg"
        config.write_text(
            f"tickTime=500\nmaxSessionTimeout=60000\ndataDir={self.directory}/data\nclientPort={self.port}\n"
            "clientPortAddress=127.0.0.1\nadmin.enableServer=false\n"
        )
        return ["java", "-Xmx128m", "-XX:TieredStopAtLevel=1", "-Dzookeeper.forceSync=no", "-cp", ZOOKEEPER,
                "org.apache.zookeeper.server.quorum.QuorumPeerMain", str(config)]  # fmt: skip

    def client(self) -> Any:
        from kazoo.client import KazooClient

        client = KazooClient(f"127.0.0.1:{self.port}")
        client.start()
        return client

    def want(self, lock: str) -> ForeignLock:
        return KazooLock(self.client(), lock)

    def names(self, lock: str) -> list[str]:
        client = self.client()
        try:
            found = client.get_children(lock) if client.exists(lock) else []
            return sorted(found, key=lambda name: name[-10:])
        finally:
            client.stop()

    def revoke(self, lock: str) -> None:
        client = self.client()
        client.delete(f"{lock}/{self.names(lock)[0]}")
        client.stop()


class KazooLock:
    def __init__(self, client: Any, lock: str) -> None:
        self._client, self._lock = client, client.Lock(lock, "host-7")
        threading.Thread(target=self._lock.acquire, daemon=True).start()

    @property
    def has_requested(self) -> bool:
        return self._lock.node is not None

    @property
    def is_held(self) -> bool:
        return bool(self._lock.is_acquired)

    def release(self) -> None:
        self._lock.release()
        self._client.stop()


# --- Consul -----------------------------------------------------------------------------------------------------------


class Consul(LockServer):
    kind = "consul"
    holder = "Consul lock for 'echo held; exec cat'"

    def command(self) -> list[str]:
        config = self.directory / "consul.json"
        if not config.exists():
            ports = {"http": self.port, "server": free_port(), "serf_lan": free_port(), "serf_wan": -1, "dns": -1}
            quick = {"performance": {"raft_multiplier": 1}, "disable_update_check": True}
            config.write_text(json.dumps({"ports": ports, **quick}))
        return [CONSUL, "agent", "-server", "-bootstrap", "-bind", "127.0.0.1", "-node", "host-7",
                "-data-dir", str(self.directory / "data"), "-config-file", str(config)]  # fmt: skip

    def start(self) -> None:
        super().start()
        wait_until(lambda: self.ask("status/leader") and self.ask("health/node/host-7"), what="Consul's leader")

    def ask(self, path: str, put: object = None) -> Any:
        data = None if put is None else json.dumps(put).encode()
        url, method = f"http://127.0.0.1:{self.port}/v1/{path}", "PUT" if data else "GET"
        try:
            with urllib.request.urlopen(urllib.request.Request(url, data, method=method)) as answer:
                return json.load(answer)
        except urllib.error.HTTPError as error:
            if error.code != 404:
                raise
            return []

    def foreign_sessions(self, lock: str) -> list[str]:
        return [session["ID"] for session in self.ask("session/list") if lock in session["Name"]]

    def want(self, lock: str) -> ForeignLock:
        return ConsulLock(self, lock)

    def names(self, lock: str) -> list[str]:
        return [key["Session"] for key in self.ask(f"kv/{lock}/.lock") if key.get("Session")]

    def revoke(self, lock: str) -> None:
        """Transfer the lock in one transaction. Consul has no wait queue, so the job could otherwise reacquire it."""
        (key,), (waiting,) = self.ask(f"kv/{lock}/.lock"), self.foreign_sessions(lock)
        steps = [{"Verb": "delete"}, {"Verb": "lock", "Session": waiting, "Flags": key["Flags"]}]
        self.ask("txn", [{"KV": {"Key": key["Key"], **step}} for step in steps])
        self.ask(f"session/destroy/{key['Session']}", {})


class ConsulLock:
    """A lock taken with `consul lock`, running a command that prints a marker and exits at EOF."""

    def __init__(self, consul: Consul, lock: str) -> None:
        self._consul, self._lock, self._before = consul, lock, set(consul.foreign_sessions(lock))
        self._path = consul.directory / f"lock-{time.monotonic_ns()}"
        command = [CONSUL, "lock", f"-http-addr=127.0.0.1:{consul.port}", "-pass-stdin", lock, "echo held; exec cat"]
        with self._path.open("wb") as file:
            self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=file)

    @property
    def has_requested(self) -> bool:
        return bool(set(self._consul.foreign_sessions(self._lock)) - self._before)

    @property
    def is_held(self) -> bool:
        return self._path.read_text().startswith("held")

    def release(self) -> None:
        self._process.communicate()


def missing(kind: type[LockServer]) -> str:
    """Return the missing dependency for testing this kind of lock service, or ""."""
    if kind is Etcd and not (shutil.which("etcd") and shutil.which("etcdctl")):
        return "needs etcd and etcdctl: apt-get install etcd-server etcd-client"
    if kind is ZooKeeper and not os.path.exists(ZOOKEEPER):
        return "needs ZooKeeper: apt-get install zookeeper"
    if kind is Consul and not CONSUL:
        return "needs consul on PATH: from HashiCorp, or from conda-forge"
    return ""


KINDS = [pytest.param(kind, id=kind.kind, marks=pytest.mark.skipif(bool(missing(kind)), reason=missing(kind)))
         for kind in (Etcd, ZooKeeper, Consul)]  # fmt: skip
