"""A real Kubernetes API server validates conf/kubernetes.yaml. It has no nodes or controllers, so no pod runs."""

import http.client
import json
import secrets
import shutil
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any

import pytest
import yaml

from jobrunner.cluster.certificates import make_certificates
from jobrunner.testing.local import wait_until
from tests.integration.external_locks.servers import Etcd, accepts, free_port
from tests.support.clusters.service_units import CONF

pytestmark = pytest.mark.extended


@dataclass
class ApiServer:
    port: int
    token: str
    tls: ssl.SSLContext

    def request(self, method: str, path: str, body: str | None = None) -> tuple[int, str]:
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        with closing(http.client.HTTPSConnection("127.0.0.1", self.port, context=self.tls, timeout=60)) as connection:
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            return response.status, response.read().decode()

    def is_ready(self) -> bool:
        paths = ("/readyz", "/api/v1/namespaces/default")
        return accepts(self.port) and all(self.request("GET", path)[0] == HTTPStatus.OK for path in paths)

    def create(self, manifest: dict[str, Any]) -> tuple[int, str]:
        version = manifest["apiVersion"]
        root = "api" if version == "v1" else "apis"
        path = f"/{root}/{version}/namespaces/default/{manifest['kind'].lower()}s?fieldValidation=Strict"
        return self.request("POST", path, json.dumps(manifest))


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    if not (shutil.which("kube-apiserver") and shutil.which("etcd")):
        pytest.skip("needs kube-apiserver and etcd")

    directory = tmp_path_factory.mktemp("kubernetes")
    make_certificates(directory)
    tls = ssl.create_default_context(cafile=directory / "ca.pem")
    tls.check_hostname = False
    server = ApiServer(free_port(), secrets.token_hex(), tls)
    (directory / "tokens.csv").write_text(f"{server.token},admin,admin,system:masters\n")

    with ExitStack() as cleanup:
        etcd = Etcd(tmp_path_factory.mktemp("etcd"))
        cleanup.callback(etcd.kill)

        command = [
            "kube-apiserver",
            f"--etcd-servers=http://127.0.0.1:{etcd.port}",
            f"--secure-port={server.port}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.0.0.0/24",
            "--tls-cert-file=cert.pem",
            "--tls-private-key-file=key.pem",
            "--token-auth-file=tokens.csv",
            "--service-account-issuer=https://kubernetes.default.svc",
            "--service-account-key-file=cert.pem",
            "--service-account-signing-key-file=key.pem",
            # No controller creates the default account.
            "--disable-admission-plugins=ServiceAccount",
        ]
        process = cleanup.enter_context(subprocess.Popen(command, cwd=directory))
        cleanup.callback(process.kill)

        wait_until(lambda: process.poll() is not None or server.is_ready(), what="the start of kube-apiserver")
        assert process.returncode is None
        yield server


def manifests() -> list[dict[str, Any]]:
    return list(yaml.safe_load_all((CONF / "kubernetes.yaml").read_text()))


def first_pod(name: str) -> dict[str, Any]:
    """Return the pod that the controller would create for the StatefulSet with this name."""
    [spec] = [manifest["spec"] for manifest in manifests() if manifest["metadata"]["name"] == name]
    pod = {"apiVersion": "v1", "kind": "Pod", **spec["template"]}
    pod["metadata"]["name"] = f"{name}-0"

    for claim in spec.get("volumeClaimTemplates", ()):
        volume = claim["metadata"]["name"]
        pod["spec"]["volumes"].append({"name": volume, "persistentVolumeClaim": {"claimName": f"{volume}-{name}-0"}})
    return pod


def test_manifests_and_their_pods_are_accepted(server: ApiServer) -> None:
    for manifest in [*manifests(), first_pod("jobrunner-master"), first_pod("jobrunner-worker")]:
        status, body = server.create(manifest)
        assert status == HTTPStatus.CREATED, body


def test_misspelled_field_is_rejected(server: ApiServer) -> None:
    """By default the server drops unknown fields, and acceptance would prove little."""
    pod = first_pod("jobrunner-worker")
    pod["spec"]["terminationGracePeriod"] = 1

    status, body = server.create(pod)
    assert status == HTTPStatus.BAD_REQUEST
    assert "unknown field" in body
