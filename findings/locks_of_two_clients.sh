#!/usr/bin/env bash
# Two client libraries can hold the same lock at once: kazoo and Curator in ZooKeeper, etcd3gw and etcdctl in etcd.
# Each library excludes only its own clients. kazoo considers only nodes that end in __lock__NUMBER, and Curator sorts all
# nodes by what follows "lock-", which kazoo's nodes lack. etcd3gw creates a single key, /locks/NAME, whereas etcdctl and Go's
# `concurrency` package queue under NAME/. So a Python script and a Spark job or cron job can modify the same data
# concurrently, without any error.
# Workaround: kazoo's Lock(..., extra_lock_patterns=["-lock-"]) waits for Curator, but Curator still does not wait for kazoo.
# Observed with the versions below, ZooKeeper 3.8.0, Curator 5.4.0, etcd 3.4.23 and Java 17.
# Requires PyPI and these Debian 12 packages: zookeeper libcurator-recipes-java default-jdk-headless etcd-server etcd-client.
# The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); servers=(); trap 'kill "${servers[@]}" 2> /dev/null || true; wait; rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages kazoo==2.11.0 etcd3gw==2.8.0
jars=/usr/share/java; export ETCDCTL_API=3 PYTHONPATH=packages CLASSPATH=$jars/zookeeper.jar:$jars/zookeeper-jute.jar
for jar in curator-client curator-framework curator-recipes guava slf4j-api; do CLASSPATH+=:$jars/$jar.jar; done
read -r zookeeper etcd peer < <(python3 -c '
import socket
free = [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]
print(*(one.getsockname()[1] for one in free))')
printf 'dataDir=%s/zookeeper\nclientPort=%s\nadmin.enableServer=false\n' "$here" "$zookeeper" > zoo.cfg
java org.apache.zookeeper.server.quorum.QuorumPeerMain zoo.cfg > zookeeper.log 2>&1 & servers+=($!)
etcd --data-dir etcd --listen-client-urls "http://127.0.0.1:$etcd" --advertise-client-urls "http://127.0.0.1:$etcd" \
  --listen-peer-urls "http://127.0.0.1:$peer" --initial-advertise-peer-urls "http://127.0.0.1:$peer" \
  --initial-cluster "default=http://127.0.0.1:$peer" > etcd.log 2>&1 & servers+=($!)
cat > Curator.java <<'JAVA'
import java.util.concurrent.TimeUnit;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.retry.RetryOneTime;

public class Curator {
    public static void main(String[] given) throws Exception {
        var client = CuratorFrameworkFactory.newClient(given[0], new RetryOneTime(100));
        client.start();
        System.out.println(new InterProcessMutex(client, "/jobs").acquire(5, TimeUnit.SECONDS));
        System.in.read();
        client.close();
    }
}
JAVA
ZOOKEEPER=127.0.0.1:$zookeeper ETCD=$etcd python3 - <<'PYTHON'
import os
import subprocess

from etcd3gw.client import Etcd3Client
from kazoo.client import KazooClient

client = KazooClient(os.environ["ZOOKEEPER"])
client.start(timeout=60)


def curator() -> tuple[subprocess.Popen, bool]:
    """Start a process that wants Curator's lock for 5 seconds, and return whether it got it."""
    process = subprocess.Popen(
        ["java", "Curator.java", os.environ["ZOOKEEPER"]], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
        stderr=subprocess.DEVNULL,
    )
    return process, process.stdout.readline().strip() == "true"


with client.Lock("/jobs"):
    process, both = curator()
    print("kazoo has /jobs, and Curator gets it:", both)
    assert both
print("Curator has /jobs, and kazoo gets it:", kazoo := client.Lock("/jobs").acquire(blocking=False))
careful = client.Lock("/jobs", extra_lock_patterns=["-lock-"]).acquire(blocking=False)
print("Curator has /jobs, and kazoo with extra_lock_patterns gets it:", careful)
assert kazoo and not careful
process.communicate()
client.stop()

with Etcd3Client(port=int(os.environ["ETCD"])).lock("jobs") as lock:
    for name in ("jobs", "/locks/jobs"):
        command = ["etcdctl", "--endpoints", f"127.0.0.1:{os.environ['ETCD']}", "lock", name, "echo", "got it"]
        said = subprocess.run(command, capture_output=True, text=True, timeout=30, check=True).stdout.strip()
        print(f"etcd3gw has jobs: {lock.is_acquired()}, and etcdctl lock {name}: {said}")
        assert lock.is_acquired() and said == "got it"
PYTHON
