#!/usr/bin/env bash
# `rclone serve s3` 1.73.3 reports success for three requests but behaves differently from S3.
# 1. PutObjectTagging overwrites the object's data with the tags' XML.
# 2. DeleteObjectTagging deletes the object.
# 3. StartAfter is honoured only if its key exists. With keys a, b and c, only c is listed after b. Once b is deleted, both
#    a and c are. So a reader that resumes from its last processed key sees old keys again.
# Observed with the versions below, on Python 3.11 and Linux. Requires PyPI, micromamba and conda-forge.
# The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'kill -9 ${server:-} 2>/dev/null || true; wait 2>/dev/null; rm -rf "$here"' EXIT; cd "$here"
micromamba create -q -y -p "$here/env" -c conda-forge rclone=1.73.3
python3 -m pip install --quiet --disable-pip-version-check --target packages boto3==1.43.117
export PYTHONPATH=packages AWS_ACCESS_KEY_ID=key AWS_SECRET_ACCESS_KEY=secret AWS_DEFAULT_REGION=us-east-1
mkdir data
port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
env/bin/rclone serve s3 data --config "" --addr "127.0.0.1:$port" --auth-key key,secret >log 2>&1 &
server=$!
AWS_ENDPOINT_URL=http://127.0.0.1:$port python3 - <<'PYTHON'
import time

import boto3
from botocore.exceptions import BotoCoreError, ClientError

s3 = boto3.client("s3")
for _ in range(30):
    try:
        s3.create_bucket(Bucket="test")
        break
    except (BotoCoreError, ClientError):
        time.sleep(1)


def listed(**options):
    return [one["Key"] for one in s3.list_objects_v2(Bucket="test", **options).get("Contents", [])]


for key in "abcd":
    s3.put_object(Bucket="test", Key=key, Body=b"rows")
s3.put_object_tagging(Bucket="test", Key="d", Tagging={"TagSet": [{"Key": "state", "Value": "done"}]})
print("d with tags:", data := s3.get_object(Bucket="test", Key="d")["Body"].read())
assert data.startswith(b"<Tagging") and b"rows" not in data

s3.delete_object_tagging(Bucket="test", Key="d")
print("keys after the tags of d were deleted:", keys := listed())
assert keys == ["a", "b", "c"]

before = listed(StartAfter="b")
s3.delete_object(Bucket="test", Key="b")
print("after b:", before, "and without b:", after := listed(StartAfter="b"))
assert (before, after) == (["c"], ["a", "c"])
PYTHON
