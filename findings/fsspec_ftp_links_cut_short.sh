#!/usr/bin/env bash
# fsspec silently truncates a symbolic link's target on an FTP server without MLSD.
# It falls back to LIST, where a link's size is the length of its target's name, and reports the link as a file.
# For latest.csv -> day.csv with 4000 bytes, `open().read()` returns 7 bytes, and `cat_file()` all 4000. With MLSD, both
# return 4000. So the same program loses rows on one server but not on another.
# Observed with the versions below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages fsspec==2026.9.0 pyftpdlib==2.2.0
mkdir served; printf '1,2\n%.0s' $(seq 1000) > served/day.csv; ln -s day.csv served/latest.csv
PYTHONPATH=packages python3 - <<'PYTHON'
import logging, threading, fsspec
from pyftpdlib.handlers import FTPHandler
from pyftpdlib.servers import FTPServer

logging.basicConfig(level=logging.ERROR)
FTPHandler.authorizer.add_anonymous("served")
server = FTPServer(("127.0.0.1", 0), FTPHandler)
threading.Thread(target=server.serve_forever, daemon=True).start()

def look():
    ftp = fsspec.filesystem("ftp", host="127.0.0.1", port=server.address[1], skip_instance_cache=True)
    seen = ftp.info("/latest.csv")["type"], len(ftp.cat_file("/latest.csv")), len(ftp.open("/latest.csv").read())
    print("type, bytes of cat_file, bytes of open:", seen)
    return seen

assert look() == ("file", 4000, 4000)
del FTPHandler.proto_cmds["MLSD"]
assert look() == ("file", 4000, 7)
PYTHON
