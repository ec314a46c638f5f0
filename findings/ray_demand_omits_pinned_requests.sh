#!/usr/bin/env bash
# Ray's list of pending demand, which `ray status` prints and the autoscaler reads, omits actors that wait for one
# particular node. That holds for a hard node affinity, and also for a label selector on `ray.io/node-id`, although a
# selector on any other label of the same node is listed. Four actors wait here, for 1, 2, 3 and 4 CPUs.
# Output: "4 actors wait; the demand lists requests for [1.0, 2.0] CPUs".
# Observed with Ray 2.61.0, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d /tmp/XXXX); cd "$here"
trap 'rm -rf "$here"' EXIT
python3 -m pip install --quiet --disable-pip-version-check --target packages ray==2.61.0
HOME=$here RAY_TMPDIR=$here RAY_worker_niceness=0 PYTHONPATH=$here/packages "$(python3 -c 'import sys; print(sys.executable)')" - <<'PYTHON'
import time

import ray
from ray.autoscaler.v2.sdk import get_cluster_status
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

ray.init("local", num_cpus=4, labels={"zone": "a"}, include_dashboard=False, object_store_memory=80 << 20)
context = ray.get_runtime_context()
node = context.get_node_id()


@ray.remote
class Idle:
    def ready(self):
        return True


holder = Idle.options(num_cpus=4).remote()
ray.get(holder.ready.remote())
actors = [
    Idle.options(num_cpus=1).remote(),
    Idle.options(num_cpus=2, label_selector={"zone": "a"}).remote(),
    Idle.options(num_cpus=3, label_selector={"ray.io/node-id": node}).remote(),
    Idle.options(num_cpus=4, scheduling_strategy=NodeAffinitySchedulingStrategy(node, soft=False)).remote(),
]
time.sleep(10)
_, waiting = ray.wait([actor.ready.remote() for actor in actors], num_returns=4, timeout=1)
demands = get_cluster_status(context.gcs_address).resource_demands.ray_task_actor_demand
listed = sorted(entry.bundle["CPU"] for demand in demands for entry in demand.bundles_by_count)
print(f"{len(waiting)} actors wait; the demand lists requests for {listed} CPUs")
assert (len(waiting), listed) == (4, [1.0, 2.0])
PYTHON
