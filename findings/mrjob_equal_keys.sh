#!/usr/bin/env bash
# In mrjob, whether the keys 1 and 1.0 reach the same reducer call depends on the number of cores.
# It sorts and partitions keys by their JSON text, but groups adjacent keys by Python equality. So 1 and 1.0 are one key on
# one core, and two keys on two cores. Even on one core, [1, 2] and [1.0, 2] are one key only if no other key, such as
# [1, 5], sorts between them. Numbers from JSON or from a division often mix both types.
# Observed with the versions below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages mrjob==0.7.4
cat > count.py <<'PYTHON'
import json

from mrjob.job import MRJob


class Count(MRJob):
    def mapper(self, _, line):
        yield json.loads(line), 1

    def reducer(self, key, values):
        yield key, sum(values)


if __name__ == "__main__":
    Count.run()
PYTHON
counted() {
  cores=$1; shift
  printf '%s\n' "$@" > keys
  found=$(PYTHONPATH=packages TMPDIR=$here python3 count.py -r local --no-conf --quiet --num-cores "$cores" keys |
    sort | tr '\t\n' ':;')
  echo "$* on $cores core(s): $found" >&2
  echo "$found"
}
[ "$(counted 1 1 1.0)" = "1:2;" ]
[ "$(counted 2 1 1.0)" = "1:1;1.0:1;" ]
[ "$(counted 1 '[1, 2]' '[1.0, 2]')" = "[1, 2]:2;" ]
[ "$(counted 1 '[1, 2]' '[1.0, 2]' '[1, 5]' | tr ';' '\n' | grep -c ', 2]:1')" = 2 ]
