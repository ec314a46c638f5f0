#!/usr/bin/env bash
# Two ways of detecting that a Consul lock was lost do not work.
# 1. `consul lock -child-exit-code` exits with 2 if its command fails. But if the lock is lost, it kills the command and
#    exits with 0. So `consul lock ... load && publish` publishes incomplete work.
# 2. A key's LockIndex counts its holders, so it looks like a fencing token. But a plain write of the value resets it to 0
#    while the session keeps the lock. Three consecutive holders get 1, 2 and 1.
# Observed with Consul 1.7.3 on Linux. Requires micromamba, conda-forge and curl.
# The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'kill ${server:-} 2>/dev/null; wait; rm -rf "$here"' EXIT; cd "$here"
micromamba create -q -y -p "$here/env" -c conda-forge consul=1.7.3
read -r http rpc serf < <(python3 -c "
import socket
print(*(one.getsockname()[1] for one in [socket.create_server(('127.0.0.1', 0)) for _ in range(3)]))")
export PATH=$here/env/bin:$PATH CONSUL_HTTP_ADDR=127.0.0.1:$http
consul agent -dev -hcl "disable_update_check=true ports {http=$http server=$rpc serf_lan=$serf serf_wan=-1 dns=-1 grpc=-1}" >log &
server=$!
soon() { for _ in $(seq 100); do "$@" >/dev/null 2>&1 && return; sleep 0.2; done; return 1; }
session() { curl -fsS -X PUT "$CONSUL_HTTP_ADDR/v1/session/$1"; }
field() { consul kv get -detailed "$1" | awk -v name="$2" '$1 == name { print $2 }'; }
soon session create

failed=0 lost=0
consul lock -child-exit-code failing 'exit 3' || failed=$?
consul lock -child-exit-code losing 'touch begun; sleep 20; touch finished' &
holder=$!
soon test -e begun
session "destroy/$(field losing/.lock Session)" >/dev/null
wait $holder || lost=$?
echo "exit status: $failed if the command fails, $lost if the lock is lost"
[ "$failed $lost" = "2 0" ]
[ ! -e finished ]

indexes=
for number in 1 2 3; do
  id=$(session create | python3 -c "import json, sys; print(json.load(sys.stdin)['ID'])")
  consul kv put -acquire -session "$id" leader "holder $number" >/dev/null
  indexes+=" $(field leader LockIndex)"
  [ $number != 2 ] || consul kv put leader "holder 2, at a new address" >/dev/null
  [ "$(field leader Session)" = "$id" ]
  consul kv put -release -session "$id" leader >/dev/null
done
echo "LockIndex of three holders:$indexes"
[ "$indexes" = " 1 2 1" ]
