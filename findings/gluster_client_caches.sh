#!/usr/bin/env bash
# With the default options of GlusterFS, neither opening nor locking a file revalidates a client's caches.
# 1. Three clients take turns to insert a row into a SQLite file, each with a new connection and never concurrently.
#    Every commit succeeds, but rows are lost: "4 of 9 rows". The number depends on timing.
# 2. Listing a directory does refresh its files. But after another client has renamed a file, each listing also renews
#    the old name, which the listing itself lacks: "old name while listing: True; after a pause: False".
# Observed with GlusterFS 10.3 on Debian 12. Requires root, FUSE, iproute2 and Debian's packages, which are installed in
# a temporary overlay. The script fails if the behaviour changes.
set -euo pipefail
if [ $$ != 1 ]; then
    here=$(mktemp -d); trap 'rm -rf "$here"' EXIT
    unshare --mount --pid --fork --kill-child --mount-proc bash "$0" "$here"
    exit
fi
cd "$1"
mount -t tmpfs run /run
for top in usr etc var; do
    mkdir -p $top/{upper,work}
    mount -t overlay overlay -o lowerdir=/$top,upperdir=$top/upper,workdir=$top/work /$top
done
apt-get update -qq
apt-get install -qq -y --no-install-recommends 'glusterfs-server=10.3-*' > /dev/null

cat > check.py <<'PYTHON'
import os, sqlite3, time
from contextlib import closing


def execute(client, statement):
    with closing(sqlite3.connect(f"{client % 3}/shop.db", isolation_level=None)) as database:
        return database.execute(statement).fetchall()


execute(0, "create table sales(receipt)")
for turn in range(9):
    execute(turn, "insert into sales values (zeroblob(3000))")
    for other in (turn + 1, turn + 2):
        execute(other, "select count(*) from sales")
time.sleep(3)
[(rows,)] = execute(0, "select count(*) from sales")
print(f"{rows} of 9 rows")

os.mkdir("1/day")
open("1/day/old", "w").close()
os.stat("0/day/old")
os.rename("1/day/old", "1/day/new")
for _ in range(60):
    assert os.listdir("0/day") == ["new"]
    time.sleep(0.1)
while_listing = os.path.exists("0/day/old")
time.sleep(3)
after_pause = os.path.exists("0/day/old")
print(f"old name while listing: {while_listing}; after a pause: {after_pause}")
assert rows < 9 and while_listing and not after_pause
PYTHON

unshare --net --uts bash -e <<'BASH'
ip link set lo up; ip address add 10.0.0.1/32 dev lo; hostname localhost
glusterd
gluster volume create shared "10.0.0.1:$PWD/brick" force < /dev/null
gluster volume start shared < /dev/null
for client in 0 1 2; do mkdir $client; glusterfs --volfile-server 10.0.0.1 --volfile-id shared "$PWD/$client"; done
sleep 3
python3 check.py
BASH
