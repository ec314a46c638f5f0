"""Daemon bind and advertised addresses, and worker sizing. See tests/faults/hosts for real networks."""

import socket
from pathlib import Path

import msgspec
import pytest

from jobrunner.cluster import addresses, daemons
from jobrunner.cluster.addresses import BindAddress, master_address, worker_address
from jobrunner.cluster.directory import ClusterDir, create_cluster_dir
from jobrunner.protocol.rpc.address import parse_host_port
from jobrunner.support.errors import ClusterUnavailable, SpecError
from jobrunner.support.settings.loader import override_worker
from jobrunner.support.settings.structs import ClusterSection, Settings, WorkerSection
from jobrunner.support.system.portability import machine_info

TLS = ClusterSection(tls_ca="ca", tls_cert="cert", tls_key="key")


def cluster_at(path: Path, address: str, *, slots: int = 0, settings: Settings | None = None) -> ClusterDir:
    return create_cluster_dir(path, settings or Settings(cluster=TLS), workers=0, slots=slots, addresses=[address])


@pytest.mark.parametrize(
    ("text", "parsed"),
    [
        ("Node7", ("node7", 0)),
        ("n.example:72", ("n.example", 72)),
        ("fd00:0::7", ("fd00::7", 0)),
        ("[::]:9", ("::", 9)),
    ],
)
def test_host_and_port_are_parsed(text: str, parsed: tuple[str, int]) -> None:
    assert parse_host_port(text, "--host") == parsed


@pytest.mark.parametrize("text", ["a:0", "a:65536", "a:", ":80", "a b", "http://a", "10.0.0.256", "7200", "a..b"])
def test_invalid_address_error_names_option(text: str) -> None:
    with pytest.raises(SpecError, match=r"^--host must be a host name"):
        parse_host_port(text, "--host")


@pytest.mark.parametrize(
    ("master", "bound"), [("127.0.0.1", "127.0.0.1"), ("localhost", "127.0.0.1"), ("[::1]", "::1")]
)
def test_cluster_on_one_machine_listens_on_loopback(tmp_path: Path, master: str, bound: str) -> None:
    directory = cluster_at(tmp_path, f"{master}:7100", settings=Settings())
    assert master_address(directory.master(0), Settings()) == BindAddress(bound, 7100)
    assert worker_address(directory, Settings()) == BindAddress(bound, 0, master.strip("[]"))


def test_listening_beyond_loopback_needs_tls(tmp_path: Path) -> None:
    directory = cluster_at(tmp_path, "127.0.0.1:7100")
    for section in (WorkerSection(bind="0.0.0.0"), WorkerSection(host="127.example.com", bind="127.0.0.1")):
        with pytest.raises(SpecError, match="needs TLS"):
            worker_address(directory, Settings(worker=section))
    with pytest.raises(SpecError, match="needs TLS"):
        master_address(directory.master(0), Settings(cluster=ClusterSection(bind="::")))


def test_bind_address_needs_no_lookup_of_the_advertised_name(tmp_path: Path) -> None:
    directory = cluster_at(tmp_path, "gate.invalid:7100")
    worker = WorkerSection(host="gate.invalid", port=17_200, bind="0.0.0.0:7200")
    settings = Settings(cluster=msgspec.structs.replace(TLS, bind="0.0.0.0:7101"), worker=worker)
    assert master_address(directory.master(0), settings) == BindAddress("0.0.0.0", 7101)
    assert worker_address(directory, settings) == BindAddress("0.0.0.0", 7200, "gate.invalid", 17_200)


def test_wildcard_cannot_be_advertised(tmp_path: Path) -> None:
    with pytest.raises(SpecError, match=r"use --bind 0\.0\.0\.0"):
        worker_address(cluster_at(tmp_path, "a:7100"), Settings(cluster=TLS, worker=WorkerSection(host="0.0.0.0")))


def test_unbindable_host_name_raises_transient_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: [(0, 0, 0, "", ("198.51.100.77", 0))])
    monkeypatch.setattr(addresses, "_WAIT_S_MAX", 0)
    with pytest.raises(ClusterUnavailable, match=r"198\.51\.100\.77.* --bind"):
        master_address(cluster_at(tmp_path, "a:7100").master(0), Settings(cluster=TLS))


def test_option_overrides_environment_which_overrides_file() -> None:
    file = Settings(worker=WorkerSection(host="file", port=1, slots=1))
    environ = {"JOBRUNNER_WORKER__PORT": "2", "JOBRUNNER_WORKER__SLOTS": "2", "JOBRUNNER_WORKER": "5"}
    settings = override_worker(file, {"port": None, "slots": 3}, environ)
    assert settings.worker == WorkerSection(host="file", port=2, slots=3)


@pytest.mark.parametrize(
    ("name", "value", "said"),
    [("PORT", "70000", "from 0 to 65535"), ("PORT", "x", "not 'x'"), ("SLOT", "1", "did you mean worker.slots")],
)
def test_invalid_environment_variable_is_named(name: str, value: str, said: str) -> None:
    with pytest.raises(SpecError, match=f"JOBRUNNER_WORKER__{name}.*{said}"):
        override_worker(Settings(), {}, {f"JOBRUNNER_WORKER__{name}": value})


def test_address_option_overrides_environment_unless_empty(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The service unit passes an empty --host if the operator has set none."""
    monkeypatch.setenv("JOBRUNNER_WORKER__HOST", "variable")
    monkeypatch.setenv("JOBRUNNER_WORKER__BIND", "variable")
    options = daemons.WorkerOptions(host="", bind="option")
    settings = daemons._worker_settings(cluster_at(tmp_path, "a:1"), None, options)
    assert settings.worker == WorkerSection(host="variable", bind="option")


def test_invalid_option_is_named() -> None:
    with pytest.raises(SpecError, match=r"worker.port \(--port\) must be an integer from 0 to 65535, not 70000"):
        override_worker(Settings(), {"port": 70_000}, {})


def test_slots_come_from_settings_then_init_then_the_machine(tmp_path: Path) -> None:
    unsized, sized = cluster_at(tmp_path / "a", "a:1"), cluster_at(tmp_path / "b", "a:1", slots=70)
    assert unsized.worker_slots(unsized.settings()) == machine_info.cpu_count()
    assert sized.worker_slots(sized.settings()) == 70
    assert sized.worker_slots(Settings(worker=WorkerSection(slots=90))) == 90
    both = cluster_at(tmp_path / "c", "127.0.0.1:1", slots=70, settings=Settings(worker=WorkerSection(slots=90)))
    assert both.worker_slots(both.settings()) == 70


V2 = {"a/cpu.max": "250000 100000", "a/b/cpu.max": "max 100000", "a/memory.max": "max", "a/b/memory.max": "4096"}
V1 = {"cpu/cpu.cfs_quota_us": "300000", "cpu/cpu.cfs_period_us": "100000", "cpu/a/cpu.cfs_quota_us": "-1",
      "cpu/a/cpu.cfs_period_us": "100000", "memory/m/memory.limit_in_bytes": "4096"}  # fmt: skip


HIGH = V2 | {"a/memory.high": "4096", "a/b/memory.high": "max", "a/b/memory.max": "8192"}


@pytest.mark.parametrize(
    ("own", "files"), [("0::/a/b\n", V2), ("0::/a/b\n", HIGH), ("4:memory:/m\n1:cpu,cpuacct:/a\n0::/\n", V1)]
)
def test_limits_of_the_cgroup_and_its_ancestors_apply(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, own: str, files: dict[str, str]
) -> None:
    for name, text in {**files, "own": own}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.setattr(machine_info, "_CGROUPS", tmp_path)
    monkeypatch.setattr(machine_info, "_OWN_CGROUPS", tmp_path / "own")
    monkeypatch.setattr("os.sched_getaffinity", lambda _: set(range(64)), raising=False)
    assert (machine_info.cpu_count(), machine_info.machine_bytes()) == (3, 4096)
