#!/usr/bin/env bash
# pyarrow's safe cast to a decimal type with a larger scale can return another number instead of raising.
# decimal128(38, 30) has room for eight digits before the point. Casting 10**9 or 10**12 to it raises ArrowInvalid, but
# 10**18 becomes 18960114.910927365649471927446130393088, which is 10**48 modulo 2**128, scaled.
# Workaround: cast the result back and compare, or check the digits before the point first.
# Observed with pyarrow 27.0.0, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages pyarrow==27.0.0
PYTHONPATH=packages python3 - <<'PYTHON'
from decimal import Decimal

import pyarrow as pa


def widen(number):
    column = pa.array([Decimal(number)], pa.decimal128(19, 0))
    try:
        result = str(column.cast(pa.decimal128(38, 30), safe=True)[0].as_py())
    except pa.ArrowInvalid:
        result = "ArrowInvalid"
    print(number, "->", result)
    return result


assert widen(10**9) == widen(10**12) == "ArrowInvalid"
assert widen(10**18) == "18960114.910927365649471927446130393088"
assert 10**48 % 2**128 == 18960114_910927365649471927446130393088
PYTHON
