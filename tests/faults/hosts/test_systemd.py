"""docs/reference/deploy.md as it is written, on three hosts under systemd. Ann submits jobs, and Bob reads them."""

import json
from collections.abc import Iterator

import pytest

from jobrunner.testing.local import wait_until
from tests.faults.hosts.deployment import page_block
from tests.faults.hosts.namespaces import SHARED
from tests.faults.hosts.systemd import HOSTS, BootedHosts, booted_hosts
from tests.support.programs.privileges import require_root

pytestmark = [pytest.mark.extended, pytest.mark.timeout(1800)]

PYTHON = "JOBRUNNER_TOKEN_FILE=~/token /opt/jobrunner/bin/python"
LOAD = f"""
import sys
import jobrunner as jr

jr.configure(cluster="a:7100,b:7100,c:7100")
jr.read_csv("{SHARED}/landing", incremental=True).write_delta("{SHARED}/lake/sales", mode="append")
sales = jr.read_delta("{SHARED}/lake/sales")
sales.write_parquet("{SHARED}/days/" + sys.argv[1])
sales.write_database("sqlite:///{SHARED}/shop.db", "sales", mode="overwrite")
"""
READ = f"""
import jobrunner as jr

table = jr.read_database("sqlite:///{SHARED}/shop.db", table="sales").collect()
for rows in jr.open_output("{SHARED}/lake/sales"), jr.open_output("{SHARED}/days/2"), table:
    print(sorted(row["night"] for row in rows))
"""


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BootedHosts]:
    require_root("debootstrap", "systemd-nspawn", "ip", "nsenter")
    with booted_hosts(tmp_path_factory.mktemp("systemd")) as hosts:
        hosts.run("a", f"{page_block('On your own machine')}\nmv cluster.tar {SHARED}\nrm -r /etc/jobrunner")
        for number, host in enumerate(HOSTS):
            hosts.run(host, f"cp {SHARED}/cluster.tar .; useradd --create-home ann; useradd --create-home bob")
            for title in ("On every machine of the cluster", "On the machine of master", "On the machine of worker"):
                hosts.run(host, f"N={number}\n{page_block(title)}")
        hosts.run("a", page_block("Where Ann submits"))
        wait_until(lambda: live_workers(hosts) == 3, timeout_s=200, what="three workers")

        token = hosts.run("a", "jobrunner token create ann --role submit --dir /etc/jobrunner", user="jobrunner")
        hosts.run("a", f"echo {token} > token; install -o ann -m 600 token /etc/jobrunner/tls/ca.pem ~ann")
        yield hosts


def live_workers(hosts: BootedHosts) -> int:
    status = hosts.run("a", "jobrunner cluster status --json --dir /etc/jobrunner", user="jobrunner", check=False)
    return sum(worker["state"] == "live" for worker in json.loads(status or "{}").get("workers", []))


def test_two_nights_of_a_load(hosts: BootedHosts) -> None:
    (hosts.shared / "load.py").write_text(LOAD)
    (hosts.shared / "read.py").write_text(READ)
    (hosts.shared / "landing").mkdir()
    hosts.run("a", f"install -m 664 /dev/null {SHARED}/shop.db", user="ann")

    for night in (1, 2):
        (hosts.shared / f"landing/{night}.csv").write_text(f"night\n{night}\n")
        hosts.run("a", f"umask 022; {PYTHON} {SHARED}/load.py {night}", user="ann")
        hosts.run("b", "systemctl kill --signal KILL jobrunner-worker jobrunner-master@1")
        hosts.run("c", "systemctl restart jobrunner-worker jobrunner-master@2")

    assert hosts.run("b", f"{PYTHON} {SHARED}/read.py", user="bob").splitlines() == ["[1, 2]"] * 3
    assert hosts.run("b", f"find {SHARED} -ignore_readdir_race -writable", user="bob") == ""


@pytest.mark.parametrize("is_link", [False, True])
def test_worker_starts_once_its_disk_is_usable(is_link: bool, hosts: BootedHosts) -> None:
    host = "c" if is_link else "b"
    directory = f"/etc/jobrunner/worker-{HOSTS.index(host)}"

    def wait_for_message(text: str) -> None:
        wait_until(lambda: text in hosts.run(host, "journalctl --unit jobrunner-worker"), what=text)

    if is_link:
        hosts.run(host, f"systemctl stop jobrunner-worker; rm -r {directory}; ln -s /srv/disk {directory}")
        hosts.run(host, "systemctl start jobrunner-worker")
        wait_for_message("links to /srv/disk, which does not exist")
        hosts.run(host, "mkdir /srv/disk")
    else:
        # The worker has already started on the empty mount point.
        wait_until(lambda: live_workers(hosts) == 3, what="three workers")

    hosts.run(host, f"mount -t tmpfs -o mode=755 disk {directory}")
    wait_for_message("chown it")
    hosts.run(host, f"chown jobrunner: {directory}/")
    wait_until(lambda: "directory.json" in hosts.run(host, f"ls {directory}/"), what="the worker's start")
    wait_until(lambda: live_workers(hosts) == 3, what="three workers")
