"""A real Prometheus discovers a real cluster, and every alert and dashboard panel has data."""

import json
import re
import shutil
import subprocess
import time
import urllib.parse
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from jobrunner import Job, Sum
from jobrunner.cluster.directory import free_ports
from jobrunner.protocol.rpc.tokens import AccessRole, Grant, GrantKind, Signer
from jobrunner.testing import LocalCluster
from jobrunner.testing.local import wait_until

CONF = Path(__file__).parents[3] / "conf"
RULES, DASHBOARD = CONF / "prometheus-rules.yaml", CONF / "grafana-dashboard.json"
NEEDS = pytest.mark.skipif(not shutil.which("prometheus"), reason="needs prometheus: apt-get install prometheus")


def words(line: str) -> Iterator[tuple[str, int]]:
    for word in line.split():
        yield word, 1


class Server:
    """A Prometheus server that scrapes every second."""

    def __init__(self, cluster: LocalCluster, directory: Path) -> None:
        token = directory / "token"
        grant = Grant(GrantKind.TOKEN, AccessRole.VIEW, "prometheus", 0, int(time.time()) + 3600)
        token.write_text(Signer(cluster._cluster.token).sign(grant))
        authorization = f"authorization: {{credentials_file: {token}}}"
        url = f"http://{cluster.masters[1].address}/api/v1/targets"
        config = directory / "prometheus.yml"
        config.write_text(
            "global: {scrape_interval: 1s, evaluation_interval: 1s}\n"
            f"rule_files: [{RULES}]\n"
            f"scrape_configs: [{{job_name: jobrunner, {authorization}, "
            f"http_sd_configs: [{{url: '{url}', refresh_interval: 1s, {authorization}}}]}}]\n"
        )
        self._address = f"127.0.0.1:{free_ports('127.0.0.1', 1)[0]}"
        self._log = (directory / "prometheus.log").open("wb")
        self._process = subprocess.Popen(
            ["prometheus", f"--config.file={config}", f"--storage.tsdb.path={directory / 'data'}",
             f"--web.listen-address={self._address}"], stdout=self._log, stderr=subprocess.STDOUT,
        )  # fmt: skip

    def __enter__(self) -> "Server":
        return self

    def __exit__(self, *exc: object) -> None:
        self._process.terminate()
        self._process.wait()
        self._log.close()

    def ask(self, path: str, **query: str) -> Any:
        with urllib.request.urlopen(f"http://{self._address}/api/v1/{path}?{urllib.parse.urlencode(query)}") as answer:
            return json.load(answer)["data"]

    def query(self, expression: str) -> list[Any]:
        found: list[Any] = self.ask("query", query=expression)["result"]
        return found

    def targets(self) -> list[tuple[str, str]]:
        """Return each target's health and identity."""
        try:
            found = self.ask("targets")["activeTargets"]
        except OSError:  # Not listening yet.
            return []
        kinds = [next(name for name in ("master", "worker") if name in one["labels"]) for one in found]
        return sorted((one["health"], kind) for one, kind in zip(found, kinds, strict=True))


def curves() -> list[str]:
    """Return the dashboard's expressions as Grafana would send them."""
    panels = json.loads(DASHBOARD.read_text())["panels"]
    return [one["expr"].replace("$cluster", ".*") for panel in panels for one in panel.get("targets", ())]


def run_jobs(cluster: LocalCluster, tmp_path: Path) -> None:
    (tmp_path / "text").write_text("a b\nb c\n" * 1000)
    job = Job(map=words, reduce=Sum())
    for number in range(2):
        handle = cluster.client.submit(job, input=tmp_path / "text", output=tmp_path / f"out{number}", name="daily")
        handle.wait()


@NEEDS
def test_prometheus_discovers_all_processes_and_has_data_for_alerts_and_panels(tmp_path: Path) -> None:
    """Renaming a metric would silently disable an alert and empty a panel."""
    settings = {"notify.oncall.url": "http://127.0.0.1:9/"}
    with LocalCluster(masters=3, workers=2, settings=settings) as cluster, Server(cluster, tmp_path) as prometheus:
        wait_until(lambda: prometheus.targets() == [*[("up", "master")] * 3, *[("up", "worker")] * 2], what="5 targets")

        run_jobs(cluster, tmp_path)
        urllib.request.urlopen(
            urllib.request.Request(
                f"http://{cluster.masters[0].address}/api/v1/jobs",
                headers={"Authorization": f"Bearer {cluster._cluster.token}"},
            )
        ).close()
        wait_until(lambda: prometheus.query('jobrunner_job_runs_total{name="daily"} == 2'), what="the second job")

        used = set(re.findall(r"jobrunner_\w+", " ".join([*curves(), RULES.read_text()])))
        # A worker may not have been scraped again yet.
        unknown = used - set(prometheus.ask("label/__name__/values"))
        wait_until(lambda: unknown <= set(prometheus.ask("label/__name__/values")), what=f"the metrics {unknown}")
        missing = {one for one in curves() if not prometheus.query(one)}
        wait_until(lambda: not {one for one in missing if not prometheus.query(one)}, what=f"data for {missing}")

        assert prometheus.query("sum(jobrunner_master_is_leader)")[0]["value"][1] == "1"
        assert prometheus.ask("alerts")["alerts"] == []
        assert {one["health"] for group in prometheus.ask("rules")["groups"] for one in group["rules"]} == {"ok"}

        cluster.kill_master(0)
        cluster.kill_master(1)
        wait_until(lambda: not prometheus.query("jobrunner_master_is_leader"), what="the refusal of the token")
        wait_until(lambda: alerts(prometheus) == {"JobrunnerNoLeader"}, what="the alert")


def alerts(prometheus: Server) -> set[str]:
    return {one["labels"]["alertname"] for one in prometheus.ask("alerts")["alerts"]}


def test_alerts_and_dashboard_use_only_documented_metrics() -> None:
    documented = (CONF.parent / "docs/reference/monitoring.md").read_text()
    for text in (*curves(), RULES.read_text()):
        for name in re.findall(r"jobrunner_(\w+)", text):
            assert f"`{re.sub('_(total|bucket)$', '', name)}" in documented, name


@NEEDS
def test_alert_rules_fire_as_expected(tmp_path: Path) -> None:
    """promtool simulates hours of data instantly."""
    file = tmp_path / "test.yaml"
    file.write_text((Path(__file__).parent / "alerts.yaml").read_text().replace("RULES", str(RULES)))
    subprocess.run(["promtool", "check", "rules", RULES], check=True)
    subprocess.run(["promtool", "test", "rules", file], check=True)
