#!/usr/bin/env bash
# pyorc writes an integer that overflows its ORC column and reads it back intact, but other readers get a different value.
# 8589934592 (2^33) in an int column is 8589934592 for pyorc and 0 for pyarrow; 70000 in a smallint is 4464.
# Neither side raises an error, so a round-trip test with pyorc passes. Only a tinyint is truncated for both.
# Observed with the versions below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages pyorc==0.12.0 pyarrow==26.0.1
PYTHONPATH=packages python3 - <<'PYTHON'
import pyarrow.orc
import pyorc


def read(number, kind):
    with open("a.orc", "wb") as file, pyorc.Writer(file, f"struct<n:{kind}>") as writer:
        writer.write((number,))
    with open("a.orc", "rb") as file:
        found = next(pyorc.Reader(file))[0], pyarrow.orc.read_table("a.orc")["n"][0].as_py()
    print(f"{number} in a {kind} is {found[0]} for pyorc, {found[1]} for pyarrow")
    return found


assert read(2**33, "int") == (2**33, 0)
assert read(70000, "smallint") == (70000, 4464)
assert read(200, "tinyint") == (-56, -56)
assert read(2**33, "bigint") == (2**33, 2**33)
PYTHON
