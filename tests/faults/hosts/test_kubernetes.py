"""The Kubernetes guide in docs/reference/deploy.md, followed on real kubelets.

Two things differ from the guide: buildah builds the image, and the workers request less CPU, so that the nodes fit.
"""

import json
import shutil
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from jobrunner.testing.local import wait_until
from tests.faults.hosts.kubernetes import PAUSE_IMAGE, Kubernetes, require_kubelets
from tests.support.clusters.crash_cluster import read_counts
from tests.support.docs.documentation import ROOT, blocks, commands
from tests.support.programs.image import build_image
from tests.support.programs.privileges import require_root

pytestmark = [pytest.mark.extended, pytest.mark.timeout(2400)]

IMAGE, NEW_IMAGE = "registry.example/jobrunner:1", "registry.example/jobrunner:2"
EXPORT = f"""
buildah push --quiet jobrunner docker-archive:jobrunner.tar:{IMAGE}
pause=$(buildah from scratch)
buildah copy --quiet "$pause" "$(command -v busybox)" /sleep
buildah config --user 65535 --entrypoint '["/sleep", "inf"]' "$pause"
buildah commit --quiet --rm "$pause" docker-archive:pause.tar:{PAUSE_IMAGE}
"""
TASKS = 1_000

# Each file has one line, and is one task.
PACED_JOB = """
import os, time
from jobrunner import Job, Sum

def words(line):
    with open("/shared/starts", "a") as starts:
        print(line, file=starts)
    time.sleep(0 if os.path.exists("/shared/hurry") else 2)
    while os.path.exists("/shared/hold"):
        time.sleep(0.2)
    return [(word, 1) for word in line.split()]

job = Job(map=words, reduce=Sum())
"""


@dataclass
class Installation:
    kubernetes: Kubernetes
    clone: Path
    shared: Path

    def run(self, command: str) -> str:
        return self.kubernetes.shell.run(command)

    def follow(self, phrase: str) -> None:
        for command in guide(phrase):
            self.run(command)

    def ask(self, *arguments: str) -> Any:
        """Return the JSON of a command that runs in a master's pod."""
        command = ["jobrunner", *arguments, "--json", "--dir", "/etc/jobrunner"]
        return json.loads(self.kubernetes.kubectl("exec", "jobrunner-master-0", "--", *command))

    def wait_for_daemons(self) -> None:
        def are_ready() -> bool:
            pods = self.kubernetes.items("pods", "--selector=app")
            states = [state for pod in pods for state in pod["status"].get("containerStatuses", ())]
            return sum(state["ready"] for state in states) == 5

        wait_until(are_ready, timeout_s=300, what="five ready pods")


def guide(phrase: str) -> list[str]:
    """Return the commands of the guide's block that contains `phrase`."""
    [block] = [text for _, text in blocks(ROOT / "docs/reference/deploy.md") if phrase in text]
    return commands(block)


def install(kubernetes: Kubernetes, clone: Path) -> Installation:
    """Follow the guide up to its first job, in a namespace that enforces the restricted Pod Security level."""
    for name in ("conf", "examples"):
        shutil.copytree(ROOT / name, clone / name)
    shutil.copy(ROOT / "README.md", clone)
    manifest = clone / "conf/kubernetes.yaml"
    manifest.write_text(manifest.read_text().replace('requests: { cpu: "2"', "requests: { cpu: 250m"))

    for number in range(3):
        kubernetes.add_volume(f"disk-{number}", mode="ReadWriteOnce", size="10Gi")
    cluster = Installation(kubernetes, clone, kubernetes.add_volume("shared", mode="ReadWriteMany", size="100Gi"))
    cluster.run("kubectl create namespace batch && kubectl config set-context --current --namespace batch")
    cluster.run("kubectl label namespace batch pod-security.kubernetes.io/enforce=restricted")

    cluster.run(f"cd {clone}; export IMAGE={IMAGE}")
    cluster.follow("cluster init files")
    cluster.follow("kubernetes-nightly.yaml")
    return cluster


@pytest.fixture(scope="module")
def installation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Installation]:
    require_kubelets()
    require_root("debootstrap", "buildah", "busybox")
    images = tmp_path_factory.mktemp("images")
    build_image(images, export=EXPORT)
    with Kubernetes(tmp_path_factory.mktemp("kubernetes")) as kubernetes:
        kubernetes.start()
        for archive in images.glob("*.tar"):
            kubernetes.change_images("import", archive)
        kubernetes.change_images("tag", IMAGE, NEW_IMAGE)
        yield install(kubernetes, tmp_path_factory.mktemp("clone"))


@pytest.fixture
def cluster(installation: Installation) -> Iterator[Installation]:
    yield installation
    print(installation.run("kubectl get pods,events --output wide; kubectl logs --selector app --prefix --tail 40"))


def test_first_job_counts_the_words(cluster: Installation) -> None:
    words = (ROOT / "README.md").read_text().replace("\\", "\\\\").split()  # As escaped in text output.
    assert read_counts(cluster.shared / "counts/first") == Counter(words)


def test_upgrade_drain_and_replaced_pods_repeat_no_task(cluster: Installation) -> None:
    shared, kubernetes = cluster.shared, cluster.kubernetes
    lines = [f"task{number} group{number % 7}" for number in range(TASKS)]
    (shared / "books/README.md").unlink()
    for number, line in enumerate(lines):
        (shared / f"books/{number}.txt").write_text(f"{line}\n")
    (shared / "wordcount.py").write_text(PACED_JOB)

    def starts() -> list[str]:
        return (shared / "starts").read_text().splitlines() if (shared / "starts").exists() else []

    def wait_for_more_tasks() -> None:
        count = len(starts()) + 12
        wait_until(lambda: len(starts()) >= count, timeout_s=300, what="more tasks")

    settings = "JOBRUNNER_INPUT__SPLIT_FILES_MAX=1 JOBRUNNER_ATTEMPT__SPECULATION_PERCENT=0"
    cluster.run(f"kubectl set env cronjob/nightly {settings} && kubectl create job second --from cronjob/nightly")
    wait_for_more_tasks()

    roll_workers, roll_masters, upgrade_submitter = guide("kubectl set image")
    cluster.run(f"export IMAGE={NEW_IMAGE}")
    cluster.run(roll_workers)
    wait_for_more_tasks()

    # The tasks that are running now must outlast all changes of the masters' addresses.
    (shared / "hold").touch()
    cluster.run(roll_masters)
    cluster.run(upgrade_submitter)
    cluster.run("kubectl delete pods --selector app=jobrunner-master")
    cluster.wait_for_daemons()
    (shared / "hold").unlink()
    wait_for_more_tasks()

    node = kubernetes.items("pods", "--selector=app=jobrunner-worker")[0]["spec"]["nodeName"]
    cluster.run(f"kubectl drain {node} --delete-emptydir-data --timeout 5m && kubectl uncordon {node}")
    cluster.wait_for_daemons()
    cluster.run("kubectl delete pods --selector job-name=second")
    wait_for_more_tasks()

    assert len(starts()) < TASKS, "the job was over too early"
    (shared / "hurry").touch()
    cluster.run("kubectl wait job/second --for condition=complete --timeout 10m")
    assert read_counts(shared / "counts/second") == Counter(" ".join(lines).split())
    assert [line for line, count in Counter(starts()).items() if count > 1] == []
    workers = cluster.ask("cluster", "status")["workers"]
    assert [(worker["id"], worker["host"]) for worker in workers] == [(n, f"jobrunner-worker-{n}") for n in (0, 1)]


def test_users_connect_through_forwarded_ports_and_from_another_namespace(cluster: Installation) -> None:
    *forwarding, list_jobs = guide("port-forward")
    for command in forwarding:
        cluster.run(command)
    assert "committed" in cluster.run(list_jobs)
    cluster.run("kill $(jobs -p)")

    # A follower names the leader, but by a name that does not resolve in this namespace.
    follower = (cluster.ask("cluster", "status")["leader"] + 1) % 3
    cluster.run("kubectl create secret generic ann --namespace default --from-file=tls/{ann.token,ca.pem}")
    names = ["jobrunner-masters.batch.svc", f"jobrunner-master-{follower}.jobrunner-masters.batch.svc.cluster.local"]
    script = "\n".join(f"jobrunner jobs --cluster {name}:7100 --token-file /ann/ann.token" for name in names)
    container = {"name": "ann", "image": IMAGE, "command": ["sh", "-ec", script]}
    pod = {
        "restartPolicy": "Never",
        "containers": [container | {"volumeMounts": [{"name": "ann", "mountPath": "/ann"}]}],
        "volumes": [{"name": "ann", "secret": {"secretName": "ann"}}],
    }
    cluster.kubernetes.create("Pod", "ann", pod, "--namespace=default")
    cluster.run("kubectl wait --namespace default pod/ann --for jsonpath={.status.phase}=Succeeded --timeout 2m")


def test_master_on_a_new_volume_joins_as_a_new_member(cluster: Installation) -> None:
    def members() -> set[str]:
        return {master["member"] for master in cluster.ask("cluster", "status")["masters"]}

    before = members()
    cluster.kubernetes.add_volume("spare", mode="ReadWriteOnce", size="10Gi")
    cluster.run("kubectl delete pvc/data-jobrunner-master-2 pod/jobrunner-master-2")
    cluster.wait_for_daemons()
    wait_until(lambda: len(members()) == 3 and len(members() & before) == 2, what="the new member")


def test_rotated_token_replaces_the_old_one(cluster: Installation) -> None:
    shutil.copy(cluster.clone / "files/token", cluster.shared / "old-token")
    (cluster.shared / "old-token").chmod(0o644)
    cluster.follow("openssl rand")
    cluster.wait_for_daemons()

    for book in sorted((cluster.shared / "books").iterdir())[1:]:
        book.unlink()
    cluster.run("kubectl create job third --from cronjob/nightly")
    cluster.run("kubectl wait job/third --for condition=complete --timeout 10m")
    command = "jobrunner jobs --dir /etc/jobrunner --token-file /shared/old-token"
    assert "wrong token" in cluster.run(f"kubectl exec jobrunner-worker-0 -- {command} # fails")
