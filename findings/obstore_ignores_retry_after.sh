#!/usr/bin/env bash
# obstore 0.12.1 ignores Retry-After. Told by 429 or 503 to wait for 97 s, it sends its two retries within a second.
# Its error has the status but not the header, so a caller that turns the retries off cannot obey it either.
# Output seen, for each status: "3 requests, waited: False, header in the error: False".
# Observed on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages obstore==0.12.1
PYTHONPATH=packages NO_PROXY=127.0.0.1 python3 - <<'PYTHON'
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer

from obstore.exceptions import BaseError
from obstore.store import S3Store


class Busy(BaseHTTPRequestHandler):
    def do_GET(self):
        times.append(time.monotonic())
        self.send_response_only(status)
        self.send_header("Retry-After", "97")
        self.end_headers()


server = HTTPServer(("127.0.0.1", 0), Busy)
threading.Thread(target=server.serve_forever, daemon=True).start()
store = S3Store(
    "lake", endpoint=f"http://127.0.0.1:{server.server_port}", skip_signature=True,
    client_options={"allow_http": True}, retry_config={"max_retries": 2},
)
for status in (429, 503):
    times = []
    try:
        store.get("a")
    except BaseError as error:
        has_header = "retry-after" in f"{error} {vars(error)}".lower()
    has_waited = times[-1] - times[0] > 90
    print(f"{len(times)} requests, waited: {has_waited}, header in the error: {has_header}")
    assert (len(times), has_waited, has_header) == (3, False, False)
PYTHON
