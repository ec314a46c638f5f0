"""Benchmark of write unavailability under partial partitions, against etcd and ZooKeeper.

    python -m benchmarks.partial_partitions [--rounds 3] [--before TREE] [--only NAMES] [--dir DATA]

Each server runs in its own network namespace, which requires root and `ip`. A cut link silently drops every packet. The
scenarios are from the Omni-Paxos paper (EuroSys 2023):

    chained links          3 servers: the leader and one follower cannot reach each other
    quorum loss            5 servers: only one follower, the hub, reaches the others; the leader reaches only the hub
    constrained election   the same, but the leader is isolated, and the hub lacks the leader's last writes

Each server has one external client that writes continuously and can always reach it. A cell shows the longest period
after the cut without any successful write (median and range), and the same for the worst-affected client. `--before
TREE` also measures the jobrunner in another source tree.
"""

import argparse
import http.client
import json
import random
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from jobrunner import Client
from jobrunner.cluster.directory import ClusterDir

ROOT = Path(__file__).parents[1]
CASES = ("chained links", "quorum loss", "constrained election")
WATCH_S = 8.0  # Observation period after the cut.
STANDS_STILL_S = 20.0  # The extended period, if writes have not resumed by then.
BEHIND_S = 0.2  # How long the hub is cut off from the leader before a constrained election.
CALL_S = 0.25  # Timeout after which a write is retried.
Put = Callable[[], None]


def host(server: int) -> str:
    return f"10.77.0.{server + 1}"


class Network:
    """Namespaces hb0, hb1, ... on one bridge, to which this process is also attached."""

    def __init__(self, servers: int) -> None:
        self.remove()
        run("ip link add hbbr type bridge")
        run("ip addr add 10.77.0.254/24 dev hbbr")
        run("ip link set hbbr up")
        for one in range(servers):
            run(f"ip netns add hb{one}")
            run(f"ip link add hbv{one} type veth peer name eth0 netns hb{one}")
            run(f"ip link set hbv{one} master hbbr up")
            run(f"ip -n hb{one} addr add {host(one)}/24 dev eth0")
            run(f"ip -n hb{one} link set eth0 up")
            run(f"ip -n hb{one} link set lo up")

    def remove(self) -> None:
        for link in Path("/sys/class/net").glob("hb*"):
            run(f"ip link del {link.name}")
        for space in Path("/run/netns").glob("hb*"):
            run(f"ip netns del {space.name}")


def cut(links: list[tuple[int, int]]) -> None:
    """Cut all links at once, by directing their traffic to a nonexistent network interface."""
    commands: dict[int, list[str]] = {}
    for sender, to in (*links, *((other, one) for one, other in links)):
        line = f"neigh replace {host(to)} lladdr 02:00:00:00:00:99 dev eth0 nud permanent\n"
        commands.setdefault(sender, []).append(line)
    batches = []
    for sender, lines in commands.items():
        words = ["ip", "-n", f"hb{sender}", "-batch", "-"]
        batches.append(subprocess.Popen(words, stdin=subprocess.PIPE, text=True))
        batches[-1].communicate("".join(lines))
    assert not any(batch.returncode for batch in batches)


def run(command: str) -> None:
    subprocess.run(command.split(), check=True)


@dataclass
class Service:
    """A type of server. `start` returns the command for each server."""

    name: str
    start: Callable[[Path, int], list[list[str]]]
    leader: Callable[[Path, int], int | None]
    put: Callable[[Path, int, ExitStack], Put]


# --- jobrunner -------------------------------------------------------------------------------------------------------


def start_jobrunner(tree: Path, *options: str) -> Callable[[Path, int], list[list[str]]]:
    command = ["env", f"PYTHONPATH={tree}", sys.executable, "-m", "jobrunner"]

    def start(directory: Path, servers: int) -> list[list[str]]:
        addresses = [word for one in range(servers) for word in ("--address", f"{host(one)}:7100")]
        certificates = [*command, "cluster", "certificates", str(directory / "tls")]
        settings = directory / "tls.toml"
        settings.write_bytes(subprocess.run(certificates, cwd="/", check=True, stdout=subprocess.PIPE).stdout)
        init = [*command, "cluster", "init", str(directory / "c"), "--config", str(settings), *addresses, *options]
        subprocess.run(init, cwd="/", check=True, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        config = str(directory / "c" / "cluster.toml")
        return [[*command, "master", "--config", config, "--id", str(one), "--init"] for one in range(servers)]

    return start


def jobrunner_leader(directory: Path, servers: int) -> int | None:
    with Client.from_dir(directory / "c") as client:
        return next((one.id for one in client.cluster().masters if one.role == "leader"), None)


def jobrunner_put(directory: Path, server: int, at_end: ExitStack) -> Put:
    cluster = ClusterDir.read(directory / "c")
    client = at_end.enter_context(Client([f"{host(server)}:7100"], token=cluster.token, settings=cluster.settings()))
    return lambda: client.kv.put(f"w{server}", "x") and None


# --- etcd ------------------------------------------------------------------------------------------------------------


def start_etcd(*options: str) -> Callable[[Path, int], list[list[str]]]:
    def start(directory: Path, servers: int) -> list[list[str]]:
        group = ",".join(f"e{one}=http://{host(one)}:2380" for one in range(servers))
        return [
            ["etcd", "--name", f"e{one}", "--data-dir", str(directory / f"e{one}"), "--initial-cluster", group,
             "--listen-client-urls", f"http://{host(one)}:2379", "--advertise-client-urls", f"http://{host(one)}:2379",
             "--listen-peer-urls", f"http://{host(one)}:2380",
             "--initial-advertise-peer-urls", f"http://{host(one)}:2380", *options]
            for one in range(servers)
        ]  # fmt: skip

    return start


def ask_etcd(server: int, path: str, body: dict[str, str]) -> dict[str, object]:
    connection = http.client.HTTPConnection(host(server), 2379, timeout=CALL_S)
    try:
        connection.request("POST", path, json.dumps(body))
        answer = connection.getresponse()
        if answer.status != 200:
            raise OSError(answer.status)
        return dict(json.load(answer))
    finally:
        connection.close()


def etcd_leader(directory: Path, servers: int) -> int | None:
    for one in range(servers):
        status = ask_etcd(one, "/v3/maintenance/status", {})
        if status.get("leader") == status["header"]["member_id"]:  # type: ignore[index]
            return one
    return None


def etcd_put(directory: Path, server: int, at_end: ExitStack) -> Put:
    return lambda: ask_etcd(server, "/v3/kv/put", {"key": "dw==", "value": "eA=="}) and None


# --- ZooKeeper -------------------------------------------------------------------------------------------------------


def start_zookeeper(settings: str) -> Callable[[Path, int], list[list[str]]]:
    def start(directory: Path, servers: int) -> list[list[str]]:
        group = "\n".join(f"server.{one + 1}={host(one)}:2888:3888" for one in range(servers))
        commands = []
        for one in range(servers):
            data = directory / f"z{one}"
            data.mkdir()
            (data / "myid").write_text(str(one + 1))
            text = f"dataDir={data}\nclientPort=2181\nadmin.enableServer=false\n4lw.commands.whitelist=srvr\n"
            (data / "zoo.cfg").write_text(f"{text}{settings}\n{group}\n")
            commands.append(
                ["java", "-Xmx128m", "-XX:+UseSerialGC", "-cp", "/usr/share/java/zookeeper.jar",
                 "-Dlog4j.rootLogger=OFF", "org.apache.zookeeper.server.quorum.QuorumPeerMain", str(data / "zoo.cfg")]
            )  # fmt: skip
        return commands

    return start


def zookeeper_leader(directory: Path, servers: int) -> int | None:
    for one in range(servers):
        with socket.create_connection((host(one), 2181), timeout=1) as connection:
            connection.sendall(b"srvr")
            if b"Mode: leader" in connection.makefile("rb").read():
                return one
    return None


def zookeeper_put(directory: Path, server: int, at_end: ExitStack) -> Put:
    from kazoo.client import KazooClient  # Needed only for ZooKeeper.

    retry = {"max_tries": -1, "delay": 0.05, "backoff": 1, "max_jitter": 0.0}
    client = KazooClient(f"{host(server)}:2181", timeout=4, connection_retry=retry)
    at_end.callback(client.stop)
    client.start(timeout=60)
    client.ensure_path("/w")
    return lambda: client.set_async("/w", b"x").get(timeout=CALL_S) and None


ALIKE = "election timeouts of 0.5 s"
SERVICES = [
    Service("jobrunner", start_jobrunner(ROOT), jobrunner_leader, jobrunner_put),
    Service(f"etcd, {ALIKE}", start_etcd("--heartbeat-interval=50", "--election-timeout=500"), etcd_leader, etcd_put),
    Service(f"etcd, {ALIKE}, --pre-vote", start_etcd("--heartbeat-interval=50", "--election-timeout=500", "--pre-vote"),
            etcd_leader, etcd_put),
    Service("etcd, defaults", start_etcd(), etcd_leader, etcd_put),
    Service(f"ZooKeeper, {ALIKE}", start_zookeeper("tickTime=100\ninitLimit=20\nsyncLimit=5\nmaxSessionTimeout=10000"),
            zookeeper_leader, zookeeper_put),
    Service("ZooKeeper, defaults", start_zookeeper("tickTime=2000\ninitLimit=10\nsyncLimit=5"), zookeeper_leader,
            zookeeper_put),
]  # fmt: skip


# --- a round ---------------------------------------------------------------------------------------------------------


class Writers:
    """One writer thread per server. `done` holds the start and end times of each server's successful writes."""

    def __init__(self, puts: list[Put]) -> None:
        self.done: list[list[tuple[float, float]]] = [[] for _ in puts]
        self._stop = threading.Event()
        for put, done in zip(puts, self.done, strict=True):
            threading.Thread(target=self._write, args=(put, done), daemon=True).start()

    def _write(self, put: Put, done: list[tuple[float, float]]) -> None:
        while not self._stop.is_set():
            begun = time.monotonic()
            with suppress(Exception):
                put()
                done.append((begun, time.monotonic()))
            time.sleep(0.005)

    def stop(self) -> None:
        self._stop.set()

    def longest_gap(self, since: float, until: float) -> float:
        """Return the longest period in which no write completed. Only writes started after `since` count."""
        return _longest_gap([write for done in self.done for write in done], since, until)

    def longest_of_one(self, since: float, until: float) -> float:
        """Return the longest period in which some writer had no successful write."""
        return max(_longest_gap(done, since, until) for done in self.done)


def _longest_gap(done: list[tuple[float, float]], since: float, until: float) -> float:
    ends = sorted(end for begun, end in done if begun > since and end < until)
    return max(after - before for before, after in pairwise([since, *ends, until]))


@contextmanager
def running(service: Service, directory: Path, servers: int) -> Iterator[None]:
    processes = []
    network = Network(servers)
    try:
        for one, command in enumerate(service.start(directory, servers)):
            log = open(directory / f"{one}.log", "wb")  # noqa: SIM115 - the process's own.
            words = ["ip", "netns", "exec", f"hb{one}", *command]
            processes.append(subprocess.Popen(words, cwd=directory, stdout=log, stderr=log))
            log.close()
        yield
    finally:
        for process in processes:
            process.kill()
            process.wait()
        network.remove()


def wait_for_leader(service: Service, directory: Path, servers: int) -> int:
    until = time.monotonic() + 60
    while time.monotonic() < until:
        with suppress(OSError, ValueError):
            if (found := service.leader(directory, servers)) is not None:
                return found
        time.sleep(0.1)
    raise SystemExit(f"{service.name}: no leader; see {directory}")


def measure(
    service: Service, case: str, chance: random.Random, base: Path | None, watch_s: float = WATCH_S
) -> tuple[float, float]:
    """Return the longest gap over all writers and for any one writer. STANDS_STILL_S means no recovery."""
    servers = 3 if case == "chained links" else 5
    directory = Path(tempfile.mkdtemp(dir=base))
    with running(service, directory, servers), ExitStack() as at_end:
        wait_for_leader(service, directory, servers)
        writers = Writers([service.put(directory, one, at_end) for one in range(servers)])
        at_end.callback(writers.stop)
        while min(map(len, writers.done)) < 50:
            time.sleep(0.1)
        time.sleep(1)
        leader = wait_for_leader(service, directory, servers)
        hub, *leaves = chance.sample([one for one in range(servers) if one != leader], servers - 1)
        if case == "chained links":
            cuts = [(leader, leaves[0])]
        else:
            cuts = [(one, other) for one in leaves for other in (*leaves, leader) if one < other or other == leader]
        if case == "constrained election":
            cut([(leader, hub)])
            time.sleep(BEHIND_S)
        cut_at = time.monotonic()
        cut(cuts)
        time.sleep(watch_s)
        end = cut_at + watch_s
        if writers.longest_gap(cut_at, end) >= watch_s / 2:
            time.sleep(STANDS_STILL_S - watch_s)
            end = cut_at + STANDS_STILL_S
        found = writers.longest_gap(cut_at, end), writers.longest_of_one(cut_at, end)
    shutil.rmtree(directory, ignore_errors=True)
    return found


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--before", type=Path, help="source tree of another version of jobrunner")
    parser.add_argument("--only", default="", help="services whose names contain this")
    parser.add_argument("--case", default="", help="cases whose names contain this")
    parser.add_argument("--dir", type=Path, help="data directory of the servers; must not be a tmpfs")
    options = parser.parse_args()
    services = list(SERVICES)
    if options.before:
        start = start_jobrunner(options.before.resolve())
        services.insert(1, Service("jobrunner before", start, jobrunner_leader, jobrunner_put))
    services = [service for service in services if options.only in service.name]
    cases = [case for case in CASES if options.case in case]
    found: dict[tuple[str, str], list[tuple[float, float]]] = {}
    for number in range(options.rounds):
        for case in cases:
            for service in services:
                gaps = measure(service, case, random.Random(f"{number}{case}"), options.dir)
                found.setdefault((service.name, case), []).append(gaps)
                text = f"round {number + 1}, {case}, {service.name}: {gaps[0]:.2f}, of one writer {gaps[1]:.2f}"
                print(text, file=sys.stderr, flush=True)
    print("| longest time without a write, s | " + " | ".join(cases) + " |")
    print("|---" * (len(cases) + 1) + "|")
    for service in services:
        print(f"| {service.name} | " + " | ".join(shown(found[service.name, case]) for case in cases) + " |")
    return 0


def shown(gaps: list[tuple[float, float]]) -> str:
    """Format the median and range, followed by the median for the worst-affected writer."""

    def text(seconds: float) -> str:
        return f"{seconds:.2f}" if seconds < STANDS_STILL_S - 1 else f"over {STANDS_STILL_S:g}"

    ordered, of_one = (sorted(column) for column in zip(*gaps, strict=True))
    middle = len(gaps) // 2
    return f"{text(ordered[middle])} [{text(ordered[0])}..{text(ordered[-1])}], {text(of_one[middle])}"


if __name__ == "__main__":
    sys.exit(main())
