#!/usr/bin/env bash
# pyarrow imports pandas, if installed, the first time it converts a list, a scalar or a NumPy array.
# `import pyarrow` alone does not. `pyarrow.array([...])`, `pyarrow.scalar(...)`, a Python value passed to a compute function,
# and `to_numpy` all do, which costs each process half a second of CPU time or more even if it never uses pandas.
# Workaround: build arrays from buffers, read them with numpy.frombuffer, and use an array element instead of a scalar.
# Observed with the versions below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages pyarrow==26.0.1 pandas==3.1.2 numpy==2.4.6
imports() {
  PYTHONPATH=packages python3 -c "
import sys, time, numpy, pyarrow as pa, pyarrow.compute as pc
numbers = pa.Array.from_buffers(pa.int64(), 1, [None, pa.py_buffer(numpy.array([1]))])
began = time.process_time()
$1
print('pandas' in sys.modules, f'{time.process_time() - began:.2f} s', '''$1''', file=sys.stderr)
print('pandas' in sys.modules)"
}
for code in "pa.array([1])" "pa.scalar(1)" "numbers.to_numpy()" "pc.add(numbers, 1)"; do
  [ "$(imports "$code")" = True ]
done
for code in "numbers.to_pylist()" "numpy.frombuffer(numbers.buffers()[1], numpy.int64)" "pc.add(numbers, numbers[0])"; do
  [ "$(imports "$code")" = False ]
done
