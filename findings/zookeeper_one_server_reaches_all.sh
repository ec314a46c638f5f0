#!/usr/bin/env bash
# ZooKeeper never elects a leader if one of five servers reaches all others, and they reach only that one.
#     1 ─ 5 ─ 2        Server 5 has a quorum, and all servers vote for it. But a server follows a leader only after it
#        / \           has itself seen a quorum of votes. Votes are not forwarded, so servers 1 to 4 see only two.
#       3   4          Once the partition heals, the same processes elect a leader immediately.
# So it is not enough that a quorum reaches the leader: each follower must reach a quorum too. After a partial switch
# failure, such an ensemble stays down until an operator intervenes. Observed with Debian's ZooKeeper 3.8.0 on Linux.
# Requires root, java, iproute2 and /usr/share/java/zookeeper.jar.
# The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d)
clean() {
  set +e; jobs -p | xargs -r kill -9; wait
  for i in 1 2 3 4 5; do ip link del "zf$i"; ip netns del "zf$i"; done; ip link del zfbr; rm -rf "$here"
}
trap 'clean 2> /dev/null' EXIT

ip link add zfbr type bridge; ip addr add 10.78.0.254/24 dev zfbr; ip link set zfbr up
for i in 1 2 3 4 5; do
  ip netns add "zf$i"; ip link add "zf$i" type veth peer name eth0 netns "zf$i"; ip link set "zf$i" master zfbr up
  ip -n "zf$i" addr add "10.78.0.$i/24" dev eth0; ip -n "zf$i" link set eth0 up; ip -n "zf$i" link set lo up
done
links() {  # ARGS: the `ip neigh` operation that servers 1 to 4 apply to each other's addresses.
  for i in 1 2 3 4; do for j in 1 2 3 4; do [ $i = $j ] || ip -n zf$i neigh "$1" 10.78.0.$j dev eth0 "${@:2}"; done; done
}
links replace lladdr 02:00:00:00:00:99 nud permanent  # No interface has this address, so packets are dropped.

for i in 1 2 3 4 5; do
  mkdir "$here/$i"; echo $i > "$here/$i/myid"
  { printf 'dataDir=%s\nclientPort=2181\ntickTime=200\ninitLimit=20\nsyncLimit=10\n' "$here/$i"
    printf 'admin.enableServer=false\n4lw.commands.whitelist=srvr\n'
    for j in 1 2 3 4 5; do echo "server.$j=10.78.0.$j:2888:3888"; done; } > "$here/$i/zoo.cfg"
  ip netns exec zf$i java -Xmx128m -cp /usr/share/java/zookeeper.jar -Dlog4j.rootLogger=OFF \
    org.apache.zookeeper.server.quorum.QuorumPeerMain "$here/$i/zoo.cfg" > "$here/$i/log" 2>&1 &
done
seconds_until_a_leader() {  # TIMEOUT
  for ((s = 0; s < $1; s++)); do
    for i in 1 2 3 4 5; do
      if { exec 3<> /dev/tcp/10.78.0.$i/2181 && printf srvr >&3 && timeout 2 cat <&3; } 2> /dev/null |
        grep -q "Mode: leader"; then echo "$s"; return; fi
    done
    sleep 1
  done
  echo none
}
star=$(seconds_until_a_leader 60); echo "only server 5 reaches the others: $star"
links del; whole=$(seconds_until_a_leader 120); echo "all reach each other: a leader after $whole s"
[ "$star" = none ] && [ "$whole" != none ]
