#!/usr/bin/env bash
# `if_else(mask, strings, None)` is the usual way to replace some strings with null. If `strings` is a slice, as the
# batches of a table often are, pyarrow 23 returns zero bytes in place of the end of its text, without an error.
# With an array of nulls in place of the scalar, the result is right. pyarrow 24 gets both right.
# Output seen: "23.0.1: scalar ['second', None, 'f\x00\x00\x00\x00\x00'], array ['second', None, 'fourth']".
# Observed with the versions below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
for version in 23.0.1 24.0.0; do
    python3 -m pip install --quiet --disable-pip-version-check --target "$version" "pyarrow==$version"
    PYTHONPATH=$version python3 - <<'PYTHON'
import pyarrow as pa
import pyarrow.compute as pc

strings = pa.array(["first", "second", "third", "fourth"]).slice(1)
mask = pa.array([True, False, True])
with_scalar = pc.if_else(mask, strings, None).to_pylist()
with_array = pc.if_else(mask, strings, pa.nulls(3, pa.string())).to_pylist()
print(f"{pa.__version__}: scalar {with_scalar}, array {with_array}")

assert with_array == ["second", None, "fourth"]
assert (with_scalar == with_array) == (pa.__version__ == "24.0.0")
PYTHON
done
