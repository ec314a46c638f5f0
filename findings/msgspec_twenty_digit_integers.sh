#!/usr/bin/env bash
# msgspec 0.18.6 decodes some valid JSON integers of 20 digits to another number, without an error.
#
# 19982116384115206685 comes back as 1535372310405655069, which is the value modulo 2**64. Its neighbours 2**64 and
# 10**20 come back exactly, so a test of the usual boundaries misses it. Version 0.19.0 decodes all of them exactly.
# Seen with Python 3.11, Linux. Needs PyPI. Fails if any of it changes.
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
