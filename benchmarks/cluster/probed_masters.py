"""Real masters that report their CPU time and the stalls of their event loops."""

import asyncio
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import msgspec

from jobrunner.cluster.daemons import run_master
from jobrunner.cluster.directory import free_ports
from jobrunner.master.leader import leases
from jobrunner.master.service.server import MasterServer
from jobrunner.support.settings.structs import Settings

STRETCHED = {
    "raft": ("heartbeat_ms", "election_ms", "sync_hang_ms", "check_ms"),
    "session": ("ttl_ms", "heartbeat_ms", "beacon_ms"),
    "limits": ("call_timeout_ms", "connect_timeout_ms"),
}
PROBE_S = 0.01


class Reading(msgspec.Struct, frozen=True):
    """A master's figures since its previous reading."""

    leads: bool
    cpu_s: float
    stall_ms: float  # The most CPU time between two runs of a timer that is due every PROBE_S.


class Probe:
    """Measures the event loop of a master, and prints a Reading on SIGUSR1.

    The timer that finds stalls is optional, because its wake-ups would count as load of an idle master.
    """

    def __init__(self, server: MasterServer, *, finds_stalls: bool) -> None:
        self._server = server
        self._loop = asyncio.get_running_loop()
        self._stall_s = 0.0
        self._cpu_s = time.process_time()
        self._loop.add_signal_handler(signal.SIGUSR1, self._print)
        if finds_stalls:
            self._on_timer(time.thread_time())
        self._print()

    def _on_timer(self, before_s: float) -> None:
        now_s = time.thread_time()
        self._stall_s = max(self._stall_s, now_s - before_s)
        self._loop.call_later(PROBE_S, self._on_timer, now_s)

    def _print(self) -> None:
        cpu_s = time.process_time()
        leads = self._server._controller is not None
        reading = Reading(leads=leads, cpu_s=cpu_s - self._cpu_s, stall_ms=1000 * self._stall_s)
        print(msgspec.json.encode(reading).decode(), flush=True)
        self._cpu_s = cpu_s
        self._stall_s = 0.0


def run_probed_master(directory: Path, number: int, *, finds_stalls: bool) -> int:
    start = MasterServer.start

    async def start_with_probe(server: MasterServer, *arguments: Any) -> str:
        address = await start(server, *arguments)
        Probe(server, finds_stalls=finds_stalls)
        return address

    MasterServer.start = start_with_probe
    return run_master(directory / "cluster.toml", number, init=True, join=False)


def start_masters(directory: Path, *, stretch: int, finds_stalls: bool) -> list[subprocess.Popen[bytes]]:
    """Start three masters whose intervals and timeouts are `stretch` times their defaults."""
    defaults = Settings()
    options = []
    for section, names in STRETCHED.items():
        for name in names:
            options.append(f"--set={section}.{name}={getattr(getattr(defaults, section), name) * stretch}")
    options += [f"--address=127.0.0.1:{port}" for port in free_ports("127.0.0.1", 3)]
    command = [sys.executable, "-m", "jobrunner", "cluster", "init", str(directory), *options]
    subprocess.run(command, check=True, capture_output=True)
    masters = []
    for number in range(3):
        with open(directory / f"master-{number}.log", "w") as log:
            command = [sys.executable, "-m", __name__, str(directory), str(number), str(finds_stalls), str(stretch)]
            masters.append(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log))
    return masters


if __name__ == "__main__":
    leases.HEARTBEATS_PER_S_MAX //= int(sys.argv[4])
    sys.exit(run_probed_master(Path(sys.argv[1]), int(sys.argv[2]), finds_stalls=sys.argv[3] == "True"))
