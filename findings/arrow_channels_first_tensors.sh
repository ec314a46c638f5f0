#!/usr/bin/env bash
# Images that were transposed to channels-first do not survive pyarrow's round trip through a fixed_shape_tensor.
# They come back with another shape, without an error. A contiguous copy of the same array is returned intact.
# Output: (2, 4, 2, 3) comes back as (2, 3, 4, 2)
# Observed with the versions below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --no-compile --target packages pyarrow==27.0.0 numpy==2.4.6
PYTHONPATH=packages python3 - <<'PYTHON'
import numpy as np
import pyarrow as pa


def round_trip(array):
    return pa.FixedShapeTensorArray.from_numpy_ndarray(array).to_numpy_ndarray()


images = np.arange(48).reshape(2, 2, 3, 4).transpose(0, 3, 1, 2)
print(images.shape, "comes back as", round_trip(images).shape)
assert round_trip(images).shape == (2, 3, 4, 2)
assert np.array_equal(round_trip(np.ascontiguousarray(images)), images)
PYTHON
