#!/usr/bin/env bash
# The HyperLogLog sketch of Apache DataSketches takes an integer of 2**63 or more as a float, because the overload of
# update() for int64 does not match and the one for double does. Unsigned 64-bit ids that are close together then count
# as one: 100 consecutive ids give an estimate of 1. No error or warning is raised.
# Observed with the version below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); cd "$here"
trap 'rm -rf "$here"' EXIT
python3 -m pip install --quiet --disable-pip-version-check --no-compile --target packages datasketches==5.2.0
PYTHONPATH=packages python3 - <<'PYTHON'
from datasketches import hll_sketch


def estimate(first_id):
    sketch = hll_sketch(12)
    for offset in range(100):
        sketch.update(first_id + offset)
    return round(sketch.get_estimate())


print(f"100 ids from 2**62 count as {estimate(2**62)}, and from 2**63 as {estimate(2**63)}")
assert (estimate(2**62), estimate(2**63)) == (100, 1)
PYTHON
