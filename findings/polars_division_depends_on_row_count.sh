#!/usr/bin/env bash
# In Polars, a float divided by a constant depends on the number of rows. 0.3 // 0.1 is 2.0 in a frame of one row, as in
# Python, but 3.0 in a longer frame. `/` and `%` differ too. Inside list.eval, the number of items in all rows decides.
# The results for several rows equal a multiplication by the reciprocal. `meta.is_row_separable` is true for all of these.
# Observed with the version below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages polars==2.2.0
PYTHONPATH=packages python3 - <<'PYTHON'
import polars as pl

x = pl.col("x")
for expression, alone, together in [
    (x // 0.1, [0.3], [0.3, 1.0]),
    (x / 0.1, [0.3], [0.3, 1.0]),
    (x % 0.1, [0.3], [0.3, 1.0]),
    (x.list.eval(pl.element() // 0.1).list.first(), [[0.3], []], [[0.3], [1.0]]),
]:
    first, second = (pl.DataFrame({"x": values}).select(expression)[0, 0] for values in (alone, together))
    print(f"{expression}: {first} in {alone}, but {second} in {together}")
    assert expression.meta.is_row_separable(schema=pl.DataFrame({"x": together}).schema)
    assert first != second
PYTHON
