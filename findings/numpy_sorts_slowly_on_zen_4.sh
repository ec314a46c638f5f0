#!/usr/bin/env bash
# On AMD's Zen 4, numpy sorts 64-bit integers several times more slowly with AVX-512, its default, than with AVX2.
# Two million took 90 ns each instead of 19 ns on a virtual machine with an EPYC of family 25, model 17.
# Workaround: set NPY_DISABLE_CPU_FEATURES before numpy is imported.
# Observed with the version below, on Python 3.11 and Linux. Requires PyPI. On other CPUs it only prints the times.
# The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages numpy==2.4.6
nanoseconds() {
  PYTHONPATH=packages python3 -c "
import time, numpy
numbers = numpy.random.default_rng(0).integers(0, 2**63, 2_000_000)
began = time.process_time()
numbers.sort()
print(round((time.process_time() - began) * 1e9 / len(numbers)))"
}
default=$(nanoseconds)
without=$(NPY_DISABLE_CPU_FEATURES="X86_V4 AVX512_ICL AVX512_SPR" nanoseconds)
echo "ns for each number: $default by default, $without without AVX-512"
if grep -q AuthenticAMD /proc/cpuinfo && grep -q '^cpu family.*: 25$' /proc/cpuinfo && grep -qw avx512f /proc/cpuinfo; then
  [ "$default" -gt $((2 * without)) ]
fi
