#!/usr/bin/env bash
# msgspec 0.18.6 silently decodes some valid 20-digit JSON integers to the wrong number.
# 19982116384115206685 is decoded as 1535372310405655069, its value modulo 2**64. The nearby values 2**64 and 10**20 are
# decoded exactly, so the usual boundary tests miss it. Version 0.19.0 decodes all of them exactly.
# Observed on Python 3.11 and Linux. Requires PyPI.
# The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
for version in 0.18.6 0.19.0; do
python3 -m pip install --quiet --disable-pip-version-check --target "$version" "msgspec==$version"
PYTHONPATH=$version python3 - <<'PYTHON'
import msgspec

number = 19982116384115206685
found = {each: msgspec.json.decode(str(each)) for each in (2**64, number, 10**20)}
print(msgspec.__version__, found)
expected = number % 2**64 if msgspec.__version__ == "0.18.6" else number
assert found == {2**64: 2**64, number: expected, 10**20: 10**20}
PYTHON
done
