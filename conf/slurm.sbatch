#!/bin/bash
# Runs one job on a Slurm allocation, and exits with the job's status. The arguments are those of `jobrunner submit`:
#
#   sbatch --nodes 8 --time 4:00:00 conf/slurm.sbatch [--ray] job.py /shared/in --output /shared/out \
#       --checkpoint /shared/checkpoints --resume
#
# Each node runs a worker, and three of them also a master (one, if there are fewer nodes). With --ray, each node runs
# Ray, which places the daemons. `jobrunner` must be on PATH on all nodes, with the extra tls, and ray for --ray.
# Variables such as JOBRUNNER_SHUFFLE__BUFFER_BYTES_MAX change the settings.
#
# Three minutes before the time limit, the workers drain, so that running tasks reach the checkpoint. The job is then
# killed (status 4), and the same command continues it.
#
#SBATCH --job-name=jobrunner
#SBATCH --exclusive
#SBATCH --mem=0
#SBATCH --no-kill
#SBATCH --open-mode=append
#SBATCH --signal=B:USR1@180
set -euo pipefail

scratch=${TMPDIR:-/tmp} # For map output. It must exist on every node, and should be a large local disk.
drain_s=120             # Keep it a minute below the time in --signal.
start_s=300             # How long the daemons may take to start.
clean_up_s=30
port=$((20000 + SLURM_JOB_ID % 3000 * 4)) # The masters use this port and the next two, and Ray's head the fourth.

# --- on every node ----------------------------------------------------------------------------------------------------

# Runs a node's daemons until stdin is closed. Its only line holds the secrets, which never touch a shared disk.
node() {
    set -euo pipefail
    umask 077
    mkdir -p "$root"
    if [ -L "$root" ] || [ ! -O "$root" ]; then
        echo "$root belongs to another user" >&2
        exit 2
    fi
    own=$root/$SLURMD_NODENAME
    trap stop_node EXIT
    read -r secrets
    mkdir "$own"
    umask "$users_umask"
    "start_$mode"
    read -r || true
}

start_daemons() {
    base64 -d <<< "$secrets" | tar -xz -C "$own"
    sed -i "s|$root/client/|$own/|" "$own/cluster.toml" # The paths of the certificates.
    if [ "$SLURM_NODEID" -lt "$masters" ]; then
        jobrunner master --config "$own/cluster.toml" --id "$SLURM_NODEID" --init &
    fi
    jobrunner worker --config "$own/cluster.toml" --id "$SLURM_NODEID" --slots "$SLURM_CPUS_ON_NODE" &
}

start_ray() {
    local role=(--address "$ray_address")
    if [ "$SLURM_NODEID" = 0 ]; then
        role=(--head --port "${ray_address##*:}" --temp-dir "$root/ray" --include-dashboard false)
    fi
    # No data passes through Ray's object store.
    RAY_AUTH_TOKEN=$secrets ray start "${role[@]}" --block --num-cpus "$SLURM_CPUS_ON_NODE" --disable-usage-stats \
        --object-store-memory 100000000 --dashboard-agent-listen-port 0 > /dev/null &
}

stop_node() {
    trap '' TERM
    jobs -p | xargs -r kill 2> /dev/null || true
    jobs -p | xargs -r kill -INT 2> /dev/null || true # No worker will come to take over map output.
    wait
    rm -rf "$own" "$root/ray" "$root/actors"
    rmdir "$root" 2> /dev/null || true
}

# --- on the first node ------------------------------------------------------------------------------------------------

address_of() {
    scontrol show node "$1" | grep -o 'NodeAddr=[^ ]*' | cut -d = -f 2
}

# Runs a command every second until it succeeds. Fails after $1 seconds.
retry() {
    local deadline=$((SECONDS + $1))
    until "${@:2}"; do
        [ $SECONDS -lt $deadline ] || return 1
        sleep 1
    done
}

# Starts `node` on every node, and sends it the secrets $1.
start_nodes() {
    export root mode masters ray_address users_umask
    exec {to_nodes}> >(
        srun --ntasks "${#nodes[@]}" --ntasks-per-node 1 --cpu-bind none --label --no-kill --kill-on-bad-exit=0 --wait 0 \
            bash -c "$(declare -f node "start_$mode" stop_node); node"
    )
    step=$!
    echo "$1" >&$to_nodes
}

up_on_daemons() {
    local addresses=() number
    for ((number = 0; number < masters; number++)); do
        addresses+=(--address "$(address_of "${nodes[number]}"):$((port + number))")
    done
    mkdir -m 700 "$client"
    jobrunner cluster certificates "$client/tls" > "$root/tls.toml"
    rm "$client/tls/ca.key"
    jobrunner cluster init "$client" --config "$root/tls.toml" "${addresses[@]}" > /dev/null
    start_nodes "$(tar -cz -C "$client" . | base64 -w 0)"
    # The number of reduce tasks depends on the slots at submission.
    retry $start_s are_workers_live || { echo "not all workers started within $start_s s" >&2; exit 3; }
}

are_workers_live() {
    [ "$(jobrunner cluster status --json --dir "$client" | grep -c '"state": "live"')" = "${#nodes[@]}" ]
}

up_on_ray() {
    ray_address=$(address_of "${nodes[0]}"):$((port + 3))
    RAY_AUTH_TOKEN=$(od -An -N32 -tx1 /dev/urandom | tr -d ' \n')
    export RAY_AUTH_MODE=token RAY_AUTH_TOKEN
    start_nodes "$RAY_AUTH_TOKEN"
    retry $start_s are_ray_nodes_live || { echo "not all of Ray's nodes started within $start_s s" >&2; exit 3; }
    jobrunner cluster up --ray "$ray_address" --dir "$client" --masters "$masters" --workers "${#nodes[@]}" \
        --slots "$SLURM_CPUS_ON_NODE" --set "ray.directory=$root/actors/{node}" \
        --set "cluster.start_timeout_ms=${start_s}000"
}

are_ray_nodes_live() {
    [ "$(ray status --address "$ray_address" 2> /dev/null | grep -c '^ 1 node_')" = "${#nodes[@]}" ]
}

drain_and_kill() {
    echo "the time limit is near: draining the workers" >&2
    jobrunner workers drain --all --wait $drain_s --reason "the time limit is near" --dir "$client" || true
    jobrunner kill "$job" --dir "$client"
    jobrunner workers resume --all --dir "$client" # Workers delete the partial output, or finish publishing it.
}

is_cleaned_up() {
    jobrunner status "$job" --json --dir "$client" | grep '"cleaned_up": true' > /dev/null
}

stop_all() {
    trap '' TERM USR1
    if [ "$mode" = ray ] && [ -e "$client/cluster.json" ]; then
        jobrunner cluster down --dir "$client" > /dev/null || true
    fi
    rm -rf "$client" "$root/tls.toml"
    if [ -n "$step" ]; then
        exec {to_nodes}>&-
        wait "$step" || true
    fi
    rm -rf "$root"
}

mode=daemons
if [ "${1:-}" = --ray ]; then
    mode=ray
    shift
fi
mapfile -t nodes < <(scontrol show hostnames "$SLURM_JOB_NODELIST")
masters=1
[ "${#nodes[@]}" -lt 3 ] || masters=3
root=$(mktemp -d "$scratch/jr-XXXXXXXX") # Short, because Ray puts sockets below it.
client=$root/client
users_umask=$(umask)
step='' ray_address='' is_late=''
export JOBRUNNER_LOG=${JOBRUNNER_LOG:-WARNING}
trap stop_all EXIT
trap 'is_late=yes' USR1

"up_on_$mode"
job=$(jobrunner submit "$@" --dir "$client")
jobrunner wait "$job" --dir "$client" {to_nodes}>&- &
waiter=$!
[ -n "$is_late" ] || wait $waiter || true # The signal interrupts this.
trap '' USR1
[ -z "$is_late" ] || drain_and_kill
status=0
wait $waiter || status=$?

if [ $status = 1 ]; then # The logs are deleted with the nodes' directories.
    jobrunner logs "$job" --failed --dir "$client" || true
fi
retry $clean_up_s is_cleaned_up || echo "temporary files may be left beside the output: see 'jobrunner gc'" >&2
exit $status
