"""A real Kubernetes with three nodes on one machine. Independent of jobrunner, apart from its certificates.

    test --> control host 10.78.0.100: etcd, the API server, the controllers, the scheduler and CoreDNS
               '-- node-N 10.78.0.N: containerd and a kubelet, whose pods are in 10.79.N.0/24

Each host has its own namespaces, which end with the test as in namespaces.py. Like a user's machine, the control host
can neither resolve nor reach a pod. There is no kube-proxy, so only headless Services work.
"""

import json
import secrets
import shlex
import subprocess
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from jobrunner.cluster.certificates import make_certificates
from jobrunner.testing.local import wait_until
from tests.faults.hosts.namespaces import start_init
from tests.support.docs.documentation import Shell
from tests.support.programs.privileges import require_root

NODES = (1, 2, 3)
PAUSE_IMAGE = "registry.example/pause:1"

_CONTROL, _NAME_SERVER = "10.78.0.100", "10.78.0.53"
_PLUGINS = Path("/usr/lib/cni")
_CGROUPS = Path("/sys/fs/cgroup")
_PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet", "kubectl", "coredns")
_UNSHARE = ["unshare", "--net", "--uts", "--ipc", "--cgroup", "--pid", "--fork", "--kill-child", "--mount-proc"]

# A kubelet sets these for the whole machine, unless it finds them set.
_KERNEL_SETTINGS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/keys/root_maxbytes": 25_000_000,
}

# The cache is that of a cluster made by kubeadm.
_COREFILE = f""".:53 {{
    bind {_NAME_SERVER}
    kubernetes cluster.local {{
        kubeconfig kubeconfig tests
        ttl 30
    }}
    cache 30
}}
"""


def require_kubelets() -> None:
    """Skip the test unless kubelets can run here."""
    if not (_CGROUPS / "memory/tasks").exists():
        pytest.skip("needs cgroup v1: the nodes have not been set up for cgroup v2")
    require_root(*_PROGRAMS, "containerd", "runc", "nsenter", "ip", devices=("/dev/kmsg", str(_PLUGINS / "ptp")))


def _own_cgroups() -> dict[str, Path]:
    """Return this process's cgroup in each hierarchy, by the hierarchy's controllers."""
    entries = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    groups = {names: _CGROUPS / names / path.lstrip("/") for _, names, path in entries if names}
    return {names: group for names, group in groups.items() if group.is_dir()}


@contextmanager
def _child_cgroups() -> Iterator[list[Path]]:
    name = f"jobrunner-tests-{uuid.uuid4().hex}"
    groups = [parent / name for parent in _own_cgroups().values()]

    def remove() -> bool:
        for group in groups:
            for directory in sorted(group.glob("**/"), reverse=True):
                with suppress(OSError):
                    directory.rmdir()
        return not any(group.exists() for group in groups)

    try:
        for group in groups:
            group.mkdir()
            for file in (group / "cpuset.cpus", group / "cpuset.mems"):
                if file.exists():
                    file.write_text((group.parent / file.name).read_text())
        yield groups
    finally:
        wait_until(remove, what="the exit of a node's processes")


class Kubernetes(ExitStack):
    """The cluster, until the `with` block ends. `shell` is on the control host, and its kubectl is an administrator."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self._directory = directory
        self._kubeconfig = directory / "kubeconfig"
        self._nodes: list[list[str]] = []

    def start(self) -> None:
        self._start_control_host()
        for number in NODES:
            self._start_node(number)
        wait_until(lambda: len(self.items("nodes")) == len(NODES), timeout_s=300, what="the kubelets")
        self.shell.run("kubectl wait nodes --all --for condition=Ready --timeout 5m")

    def change_images(self, *arguments: str | Path) -> None:
        """Run `ctr images` on every node, in place of a push to a registry."""
        for node in self._nodes:
            subprocess.run([*node, "ctr", "--namespace=k8s.io", "images", *arguments], check=True)

    def kubectl(self, *arguments: str, text: str = "") -> str:
        options = [f"--kubeconfig={self._kubeconfig}", f"--cache-dir={self._directory}/cache"]
        command = [*self._control, "kubectl", *options, *arguments]
        done = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def items(self, *query: str) -> list[Any]:
        return list(json.loads(self.kubectl("get", "--output=json", *query))["items"])

    def create(self, kind: str, name: str, spec: dict[str, Any], *options: str) -> None:
        manifest = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
        self.kubectl("create", "--filename=-", *options, text=json.dumps(manifest))

    def add_volume(self, name: str, *, mode: str, size: str) -> Path:
        """Create a PersistentVolume that any node can mount, and return its directory."""
        path = self._directory / name
        path.mkdir()
        anywhere = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
        spec = {"capacity": {"storage": size}, "accessModes": [mode], "local": {"path": str(path)}}
        self.create("PersistentVolume", name, spec | {"nodeAffinity": {"required": {"nodeSelectorTerms": [anywhere]}}})
        return path

    def _boot(self, launcher: list[str], script: list[str]) -> tuple[int, list[str]]:
        """Create a host. Return a pid in its network, and the prefix of commands that run there."""
        init = start_init([*launcher, *_UNSHARE], "\n".join(["ip link set lo up", "mount -t tmpfs run /run", *script]))
        self.callback(init.communicate)
        kinds = ["--net", "--uts", "--ipc", "--cgroup", "--mount", f"--pid=/proc/{init.pid}/ns/pid_for_children"]
        return init.pid, ["nsenter", f"--target={init.pid}", *kinds]

    def _spawn(self, host: list[str], directory: Path, command: str) -> None:
        """Start a daemon, whose log is in `directory`. It ends with its host."""
        name = command.split(maxsplit=1)[0]
        subprocess.run([*host, "env", f"--chdir={directory}", "sh", "-c", f"{command} > {name}.log 2>&1 &"], check=True)

    def _start_control_host(self) -> None:
        directory = self._directory
        network = ["ip link add name switch up type bridge"]
        network += [f"ip address add {address}/24 dev switch" for address in (_CONTROL, _NAME_SERVER)]
        network += [f"ip route add 10.79.{number}.0/24 via 10.78.0.{number} table 53" for number in NODES]
        network += [f"ip rule add from {_NAME_SERVER} table 53", "mount --bind /dev/null /etc/resolv.conf"]
        _, self._control = self._boot([], network)

        make_certificates(directory)
        token = secrets.token_hex()
        (directory / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
        (directory / "Corefile").write_text(_COREFILE)
        server = {"server": f"https://{_CONTROL}:6443", "insecure-skip-tls-verify": True}
        config = {
            "clusters": [{"name": "tests", "cluster": server}],
            "users": [{"name": "admin", "user": {"token": token}}],
            "contexts": [{"name": "tests", "context": {"cluster": "tests", "user": "admin"}}],
        }
        self._kubeconfig.write_text(json.dumps(config | {"current-context": "tests"}))

        self.shell = Shell(*self._control)
        self.shell.run(f"export KUBECONFIG={self._kubeconfig} KUBECACHEDIR={directory}/cache")
        self._spawn(self._control, directory, "etcd --data-dir=/run/etcd")
        api_server = (
            f"kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address={_CONTROL} "
            "--service-cluster-ip-range=10.80.0.0/24 --tls-cert-file=cert.pem --tls-private-key-file=key.pem "
            "--token-auth-file=tokens.csv --service-account-issuer=https://kubernetes.default.svc "
            "--service-account-key-file=cert.pem --service-account-signing-key-file=key.pem "
            "--kubelet-preferred-address-types=InternalIP"
        )
        self._spawn(self._control, directory, api_server)
        self.shell.run("timeout 300 sh -c 'until kubectl get --raw /readyz; do sleep 1; done'")

        options = "--kubeconfig=kubeconfig --leader-elect=false --secure-port=0"
        accounts = "--service-account-private-key-file=key.pem --flex-volume-plugin-dir=/run/plugins"
        for command in (f"kube-controller-manager {options} {accounts}", f"kube-scheduler {options}", "coredns"):
            self._spawn(self._control, directory, command)

    def _start_node(self, number: int) -> None:
        home = self._directory / f"node-{number}"
        for name in ("lib", "log", "networks"):
            (home / name).mkdir(parents=True)
        self._configure_node(number, home)

        # The node sees these cgroups as the roots, so its containers stay below the test's own limits.
        groups = self.enter_context(_child_cgroups())
        join = "".join(f"echo $$ > {group}/cgroup.procs; " for group in groups) + 'exec "$@"'
        script = [f"cd {shlex.quote(str(home))}", f"hostname node-{number}", "echo 1 > /proc/sys/net/ipv4/ip_forward"]
        script += [f"umount --recursive {_CGROUPS}", f"mount -t tmpfs cgroups {_CGROUPS}"]
        script += [f"mount --mkdir -t cgroup -o {names} cgroup {_CGROUPS / names}" for names in _own_cgroups()]
        for name, value in _KERNEL_SETTINGS.items():
            script.append(f"file=$(mktemp -p /run); echo {value} > $file; mount --bind $file /proc/sys/{name}")
        script += ["mount --bind lib /var/lib", "mount --bind log /var/log", "mount --make-rshared /"]
        pid, node = self._boot(["sh", "-ec", join, "sh"], script)

        cable = f"ip link add name to-{number} up master switch type veth peer name eth0 netns {pid}"
        subprocess.run([*self._control[:2], "--net", *cable.split()], check=True)
        network = [f"ip address add 10.78.0.{number}/24 dev eth0", "ip link set eth0 up"]
        network += [f"ip route add 10.79.{other}.0/24 via 10.78.0.{other}" for other in NODES if other != number]
        subprocess.run([*node, "sh", "-ec", "\n".join(network)], check=True)

        self._spawn(node, home, "containerd --config=containerd.toml")
        subprocess.run([*node, "ctr", "version"], check=True)  # Waits for containerd.
        self._nodes.append(node)
        kubelet = f"kubelet --config=kubelet.json --kubeconfig={self._kubeconfig} --node-ip=10.78.0.{number}"
        self._spawn(node, home, kubelet)

    def _configure_node(self, number: int, home: Path) -> None:
        addresses = {"type": "host-local", "subnet": f"10.79.{number}.0/24", "routes": [{"dst": "0.0.0.0/0"}]}
        network = {"cniVersion": "1.0.0", "name": "pods", "type": "ptp", "ipam": addresses}
        (home / "networks/pods.conf").write_text(json.dumps(network))
        (home / "containerd.toml").write_text(
            'version = 2\ndisabled_plugins = ["io.containerd.internal.v1.opt"]\n'
            '[plugins."io.containerd.grpc.v1.cri"]\nrestrict_oom_score_adj = true\n'
            f'sandbox_image = "{PAUSE_IMAGE}"\ncni.bin_dir = "{_PLUGINS}"\ncni.conf_dir = "{home}/networks"\n'
        )
        kubelet = {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
            "authorization": {"mode": "AlwaysAllow"},
            "clusterDomain": "cluster.local",
            "clusterDNS": [_NAME_SERVER],
            "resolvConf": "",
            # The machine's own disk, swap and firewall are none of the node's business.
            "evictionHard": {"nodefs.available": "100Mi"},
            "imageGCHighThresholdPercent": 100,
            "volumePluginDir": "/run/plugins",
            "failSwapOn": False,
            "makeIPTablesUtilChains": False,
            "oomScoreAdj": 0,
        }
        (home / "kubelet.json").write_text(json.dumps(kubelet))
