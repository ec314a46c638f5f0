#!/usr/bin/env bash
# Server-Sent Events: httpx-sse delivers a keep-alive as an event, and sseclient-py delivers a truncated event.
# A comment line followed by a blank line is not an event. httpx-sse delivers it with empty data, but only after the server
# has sent an id, so json.loads fails on an idle stream. An event that lacks its final blank line because the connection
# closed must be discarded. sseclient-py delivers it: "data: 1234" may arrive as 12, which is valid JSON.
# Observed with the versions below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages \
  httpx==0.28.1 httpx-sse==0.4.3 sseclient-py==1.9.0
PYTHONPATH=packages python3 - <<'PYTHON'
import httpx
import httpx_sse
import sseclient


def read(stream):
    answer = httpx.Response(200, headers={"Content-Type": "text/event-stream"}, content=stream)
    found = [event.data for event in httpx_sse.EventSource(answer).iter_sse()]
    other = [event.data for event in sseclient.SSEClient(iter([stream])).events()]
    print(stream, "is", found, "for httpx-sse,", other, "for sseclient-py")
    return found, other


assert read(b"data: 1\n\n: still here\n\n") == (["1"], ["1"])
assert read(b"id: a\ndata: 1\n\n: still here\n\n") == (["1", ""], ["1"])
assert read(b"data: 1\n\ndata: 12") == (["1"], ["1", "12"])
PYTHON
