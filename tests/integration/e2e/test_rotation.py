"""The procedures in security.md that rotate the cluster token and the certificates, followed as they are written."""

import os
import re
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

import jobrunner as jr
from jobrunner.cluster.directory import ClusterDir
from jobrunner.protocol.rpc.tls import client_context, server_context
from jobrunner.support.errors import ClusterUnavailable, Denied
from jobrunner.testing.local import wait_until
from tests.support.docs.documentation import ROOT, clone, commands
from tests.support.fakes.cli import invoke

pytestmark = pytest.mark.timeout(600)

RESTART = "jobrunner cluster down --dir secure && jobrunner cluster up --dir secure"


@pytest.fixture(autouse=True)
def in_clone(tmp_path: Path) -> Iterator[None]:
    with clone(tmp_path):
        yield


def commands_under(heading: str) -> list[str]:
    page = (ROOT / "docs/reference/security.md").read_text()
    section = page.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return commands("".join(re.findall(r"^```sh\n(.*?)^```", section, re.DOTALL | re.MULTILINE)))


def run(command: str) -> None:
    """Run a shell command. Those of jobrunner run in this process, which is faster."""
    if not command.startswith("jobrunner "):
        subprocess.run(command, shell=True, check=True)
        return
    # A new process would read the certificates again.
    client_context.cache_clear()
    server_context.cache_clear()

    words, _, file = command.partition(" > ")
    printed, _ = invoke(*words.partition("#")[0].split()[1:])
    if file:
        Path(file).write_text(printed)


def test_new_token_keeps_the_state_and_ends_all_old_tokens() -> None:
    run("jobrunner cluster up --masters 1 --workers 0")
    run("jobrunner kv put color blue")
    run("jobrunner token create ann > ann.token")
    old_tokens = [Path(name).read_text().strip() for name in (".jobrunner/token", "ann.token")]

    # The last command only ends the example.
    for command in commands_under("Rotating the cluster token")[:-1]:
        run(command)

    assert Path(".jobrunner/token").stat().st_mode & 0o077 == 0
    assert invoke("kv", "get", "color")[0].strip() == "blue"
    for token in old_tokens:
        with jr.Client(ClusterDir.read(Path(".jobrunner")).addresses, token=token) as client, pytest.raises(Denied):
            client.cluster()


def restart_one_at_a_time() -> None:
    file = ClusterDir.read(Path("secure")).file
    for daemon in (*file.masters, *file.workers):
        os.kill(daemon.pid, signal.SIGTERM)
        wait_until(lambda daemon=daemon: not daemon.alive, what="the daemon's exit")
        # This fails unless the restarted daemon joins the others, which still have the files of the previous step.
        run("jobrunner cluster up --dir secure")


def test_certificates_are_replaced_one_daemon_at_a_time() -> None:
    create, start, *steps = commands_under("Rotating the certificates")
    run(create)
    run(start)
    run("jobrunner kv put color blue --dir secure")
    shutil.copytree("tls", "old-tls")
    assert steps.count(RESTART) == 3

    for command in steps:
        if command == RESTART:
            restart_one_at_a_time()
        else:
            run(command)

    assert invoke("kv", "get", "color", "--dir", "secure")[0].strip() == "blue"

    # This client trusts the new CA, but presents the old certificate.
    old = {"cluster.tls_cert": "old-tls/cert.pem", "cluster.tls_key": "old-tls/key.pem"}
    client = jr.Client.from_dir("secure", settings={**old, "limits.connect_timeout_ms": 1000})
    with client, pytest.raises(ClusterUnavailable):
        client.cluster()
    log = Path("secure/master-0/master.log")
    wait_until(lambda: "certificate of a peer was rejected" in log.read_text(), what="the master's warning")
