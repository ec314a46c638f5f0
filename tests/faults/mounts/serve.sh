#!/usr/bin/env bash
# Starts a file server and four independent clients, and runs a command. Must be process 1 of private mount, network, UTS
# and PID namespaces, so that everything ends with the command.
#
#     serve.sh gluster|nfs3|nfs4 DIRECTORY COMMAND...
#
# DIRECTORY holds the server's data. The clients are mounted at /mnt/0 to /mnt/3, and client 0 also at /mnt/shared.
set -euo pipefail
[ $$ = 1 ] || { echo "$0 must run in private namespaces" >&2; exit 2; }
export MOUNT_KIND=$1
data=$2/data
shift 2

retry() {
    for _ in $(seq 600); do
        if "$@"; then return; fi
        sleep 0.2
    done
    return 1
}

# GlusterFS refuses a loopback address.
gluster_server=10.77.0.1

start_gluster() {
    mount -t tmpfs state /var/lib
    mount -t tmpfs logs /var/log
    mkdir /var/log/glusterfs
    ip address add $gluster_server/32 dev lo
    glusterd
    retry gluster volume create shared "$gluster_server:$data" force
    gluster volume start shared
}

mount_gluster() {
    glusterfs --volfile-server $gluster_server --volfile-id shared "/mnt/$1"
    retry mountpoint -q "/mnt/$1"
}

start_nfs() {
    mount -t tmpfs state /var/lib/nfs
    mkdir /var/lib/nfs/{v4recovery,sm,sm.bak}
    touch /var/lib/nfs/{etab,rmtab}
    # The first try loads the module that creates the mount point.
    retry mount -t nfsd nfsd /proc/fs/nfsd
    rpcbind
    exportfs -i -o rw,fsid=0,no_root_squash,no_subtree_check "*:$data"
    rpc.mountd
    rpc.nfsd --grace-time 10 --lease-time 10 4
}

# Clients share their caches unless each has its own network namespace and host name.
mount_nfs() {
    local client=client$1 network=10.78.$1
    ip netns add "$client"
    ip link add "to-$client" up type veth peer eth0 netns "$client"
    ip address add "$network.1/24" dev "to-$client"
    ip -n "$client" address add "$network.2/24" dev eth0
    ip -n "$client" link set eth0 up

    # The locks of NFS 3 would need further daemons on each client. Only SQLite relies on locks between hosts.
    local source="-o vers=3,nolock $network.1:$data"
    [ "$MOUNT_KIND" = nfs3 ] || source="-o vers=4.2 $network.1:/"
    nsenter --net="/run/netns/$client" unshare --uts sh -c "hostname $client && mount -t nfs $source /mnt/$1"
}

mount -t tmpfs run /run
mount -t tmpfs clients /mnt
mkdir "$data" /mnt/{0,1,2,3,shared}
ip link set lo up
hostname localhost

# Both servers need a file system with extended attributes and file handles.
mkfs.ext4 -q -T default "$data.img" 500M
mount -o loop "$data.img" "$data"

"start_${MOUNT_KIND%[34]}"
for client in 0 1 2 3; do
    "mount_${MOUNT_KIND%[34]}" $client
    retry touch /mnt/$client/ready
done
mount --bind /mnt/0 /mnt/shared

# This shell stays process 1, to reap orphans.
"$@" || exit
