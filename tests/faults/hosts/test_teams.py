"""Two users with personal tokens and conflicting lock files share a cluster whose hosts cannot see their files."""

import json
import site

import pytest

import jobrunner as jr
from jobrunner.testing.local import wait_until
from tests.faults.hosts.deployment import MASTER_PORT, Deploy
from tests.faults.hosts.namespaces import SHARED
from tests.support.wheels import write_wheel

VERSIONS = {"ann": 2, "bob": 3}
INDEX_PORT = 8000
PROJECT = """
[project]
name = "etl"
version = "1"
requires-python = ">=3.11"
dependencies = ["rates=={version}"]

[[tool.uv.index]]
url = "http://client:{port}/"
default = true
"""
JOB = f"""
import os, time
from importlib.resources import files

import jobrunner as jr
import rates

def priced(amount):
    team = (files("etl") / "team.txt").read_text()
    open(f"{SHARED}/{{team}}-{{os.getuid()}}.running", "w").close()
    while not os.path.exists("{SHARED}/go"):
        time.sleep(0.05)
    return {{"team": team, "cents": amount * rates.RATE}}

prices = jr.from_items([100]).map(priced)
job = prices.to_job("jsonl")
"""


@pytest.mark.timeout(900)
@pytest.mark.extended
def test_each_user_gets_the_results_of_a_local_run(deploy: Deploy) -> None:
    settings = {"output.temporary_url": f"{SHARED}/tmp", "session.ttl_ms": 120_000, "worker.slots": 2}
    cluster = deploy(masters="a", workers="bc", settings=settings)
    home = cluster.client.disk / "tmp/home"
    (home / "index/rates").mkdir(parents=True)
    for version in VERSIONS.values():
        write_wheel(home / "index/rates", "rates", str(version), {"rates.py": f"RATE = {version}"})
    cluster.client.run(f"setsid --fork /opt/jobrunner/bin/python -m http.server -d index {INDEX_PORT} &> index.log")
    probe = f": < /dev/tcp/client/{INDEX_PORT}"
    wait_until(lambda: not cluster.client.run(probe, check=False).returncode, what="the package index")

    for user, version in VERSIONS.items():
        package = home / user / "etl"
        package.mkdir(parents=True)
        for name, text in {"__init__.py": "", "daily.py": JOB, "team.txt": user}.items():
            (package / name).write_text(text)
        (home / user / "pyproject.toml").write_text(PROJECT.format(version=version, port=INDEX_PORT))
        (home / user / "token").write_text(cluster.jobrunner("token", "create", user, "--role", "submit").stdout)
        cluster.client.run(f"cp $(find /etc/jobrunner -name ca.pem) {user}")
        cluster.client.run(f"cd {user} && /opt/jobrunner/bin/uv sync --python /opt/jobrunner/bin/python")
        (packages,) = (home / user).glob(".venv/lib/*/site-packages")
        # The hosts have no PyPI, so jobrunner and its dependencies come from the tests' environment.
        (packages / "tests.pth").write_text("\n".join(site.getsitepackages()))
    cluster.client.run("rm -r /etc/jobrunner cluster.tar; chown -R ann ann bob .cache")

    def python(user: str, arguments: str, *, succeeds: bool = True) -> str:
        command = f"cd {user} && .venv/bin/python {arguments}"
        done = cluster.client.run(command, user="ann", env={"JOBRUNNER_TOKEN_FILE": "token"}, check=False)
        assert (done.returncode == 0) == succeeds, done.stderr
        return done.stdout.strip() if succeeds else done.stderr

    master = f"a:{MASTER_PORT}"
    submit = f"-m jobrunner submit etl/daily.py --requirements uv.lock --cluster {master} --output {SHARED}"
    jobs = {user: python(user, f"{submit}/{user}") for user in VERSIONS}
    wait_until(lambda: len(list(cluster.shared.glob("*.running"))) == 2, what="a task of each user", timeout_s=200)
    for user, other in [("ann", "bob"), ("bob", "ann")]:
        refusal = python(user, f"-m jobrunner kill {jobs[other]} --cluster {master}", succeeds=False)
        assert f"belongs to {other}" in refusal
    (cluster.shared / "go").touch()
    for user, version in VERSIONS.items():
        assert json.loads(python(user, f"-m jobrunner wait {jobs[user]} --cluster {master} --json"))["user"] == user
        local = json.loads(python(user, "-m jobrunner run etl/daily.py"))
        assert list(jr.open_output(cluster.shared / user)) == [local] == [{"team": user, "cents": 100 * version}]
    collect = f"from etl.daily import prices; print(prices.collect(cluster='{master}', requirements='uv.lock'))"
    assert python("ann", f'-c "{collect}"') == "[{'team': 'ann', 'cents': 200}]"
