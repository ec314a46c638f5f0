#!/usr/bin/env bash
# SeaweedFS 4.18 omits keys from listings that it reports as complete.
# 1. The prefix "in/logs" matches in/logs/... and in/logs2/.... With 999 keys in the first and one in the second, all
#    1000 are listed. With 1001 and one, the second page stays inside in/logs/, so only 1001 of 1002 are listed. s3fs sends
#    this prefix for the glob in/logs*/**/*.csv, so the glob loses a directory once the data grows. (4.48 lists all keys.)
# 2. Keys are listed directory by directory, not in byte order: out/a/1 comes before out/a.txt. StartAfter follows that
#    order, so nothing is listed after out/a.txt, although out/a/1 is the greater key. (4.48 does the same.)
# Observed with the versions below, on Python 3.11 and Linux. Requires PyPI, micromamba and conda-forge.
# The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'kill -9 ${server:-} 2>/dev/null || true; wait 2>/dev/null; rm -rf "$here"' EXIT; cd "$here"
micromamba create -q -y -p "$here/env" -c conda-forge seaweedfs=4.18
python3 -m pip install --quiet --disable-pip-version-check --target packages boto3==1.43.117 \
  aiobotocore==3.10.0 s3fs==2026.9.0
export PYTHONPATH=packages AWS_ACCESS_KEY_ID=key AWS_SECRET_ACCESS_KEY=secret AWS_DEFAULT_REGION=us-east-1
mkdir data
read -r port options < <(python3 -c "
import socket
names = [f'{part}.port{kind}' for part in ('s3', 'master', 'volume', 'filer') for kind in ('', '.grpc')]
ports = [one.getsockname()[1] for one in [socket.create_server(('127.0.0.1', 0)) for _ in names]]
print(ports[0], *(f'-{name}={port}' for name, port in zip(names, ports)))")
env/bin/weed server -dir=data -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -master.volumeSizeLimitMB=64 \
  -volume.max=50 -filer -s3 -s3.port.iceberg=0 -filer.localSocket=filer.s -s3.localSocket=s3.s $options >log 2>&1 &
server=$!
AWS_ENDPOINT_URL=http://127.0.0.1:$port python3 - <<'PYTHON'
import time

import boto3
import s3fs
from botocore.exceptions import BotoCoreError, ClientError

s3 = boto3.client("s3")
for _ in range(30):
    try:
        s3.create_bucket(Bucket="test")
        break
    except (BotoCoreError, ClientError):
        time.sleep(1)


def put(*keys):
    for key in keys:
        s3.put_object(Bucket="test", Key=key, Body=b"x")


def listed(**options):
    pages = s3.get_paginator("list_objects_v2").paginate(Bucket="test", **options)
    return [one["Key"] for page in pages for one in page.get("Contents", [])]


def counts():
    matches = s3fs.S3FileSystem(use_listings_cache=False).glob("test/in/logs*/**/*.csv")
    return len(listed(Prefix="in/")), len(listed(Prefix="in/logs")), len(matches)


put("in/logs2/0.csv", *(f"in/logs/{number}.csv" for number in range(999)))
before = counts()
put("in/logs/999.csv", "in/logs/1000.csv")
print("all keys, by the prefix, by the glob:", before, after := counts())
assert (before, after) == ((1000, 1000, 1000), (1002, 1001, 1001))

put("out/a.txt", "out/a/1")
order, rest = listed(Prefix="out/"), listed(Prefix="out/", StartAfter="out/a.txt")
print("order:", order, "after out/a.txt:", rest)
assert (order, rest) == (["out/a/1", "out/a.txt"], [])
PYTHON
