"""Hosts with slow links, as network namespaces on one bridge. This needs root, `ip`, `tc`, `nsenter` and `unshare`."""

import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

# A program that starts with this may create `ShapedHosts`. The kernel removes them when it exits.
ISOLATED = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]

OWN_ADDRESS = "10.77.0.250"  # Of the calling process, whose link is not limited.


def shell(script: str) -> None:
    subprocess.run(["sh", "-ec", script], check=True)


class ShapedHosts:
    def __init__(self, names: Sequence[str], *, megabits: float) -> None:
        self.addresses = {name: f"10.77.0.{number}" for number, name in enumerate(names, 1)}
        lines = [f"{address} {name}\n" for name, address in {"localhost": "127.0.0.1", **self.addresses}.items()]
        Path("hosts").write_text("".join(lines))
        shell(f"""mount -t tmpfs run /run; mount --bind hosts /etc/hosts; ip link set lo up
            ip link add switch up type bridge; ip address add {OWN_ADDRESS}/24 dev switch""")

        bucket = f"root tbf rate {megabits}mbit burst 8kb latency 50ms"
        for name, address in self.addresses.items():
            shell(f"""ip netns add {name}; ip link add to-{name} up master switch type veth peer name eth0 netns {name}
                ip -n {name} address add {address}/24 dev eth0; ip -n {name} link set eth0 up
                ip -n {name} link set lo up; ip -n {name} route add 10.77.0.0/25 dev eth0 congctl cubic
                tc qdisc add dev to-{name} {bucket}; tc -n {name} qdisc add dev eth0 {bucket}""")

    def start(self, name: str, *command: object, **options: Any) -> subprocess.Popen[Any]:
        """Start a program on a host. `options` are those of Popen."""
        enter = ["nsenter", f"--net=/run/netns/{name}", "unshare", "--uts", "sh", "-c", 'hostname $0; exec "$@"', name]
        return subprocess.Popen([*enter, *map(str, command)], **options)

    def received_bytes(self, names: Sequence[str]) -> int:
        """Return how much the bridge has sent to these hosts."""
        rows = [line.replace(":", " ").split() for line in Path("/proc/self/net/dev").read_text().splitlines()]
        return sum(int(row[9]) for row in rows if row[0].removeprefix("to-") in names)
