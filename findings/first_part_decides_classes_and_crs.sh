#!/usr/bin/env bash
# Hugging Face's datasets and GeoPandas apply the metadata of the first Parquet file to all others, without an error.
# So a label gets the name of another class, and metres are taken for degrees.
# Output: two cats are read as ['cat', 'dog']
#         one place is read as the longitudes [10, 1113195] in EPSG:4326
# Observed with the versions below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
# dill, which datasets uses, recognizes installed libraries by the name of their directory.
python3 -m pip install --quiet --disable-pip-version-check --no-compile --target site-packages \
  datasets==5.2.0 geopandas==1.2.1 pyarrow==27.0.0
PYTHONPATH=site-packages python3 - <<'PYTHON'
import os

import geopandas
from datasets import ClassLabel, Dataset, Features, disable_progress_bars, load_dataset

disable_progress_bars()
for file, names in {"a.parquet": ["cat", "dog"], "b.parquet": ["dog", "cat"]}.items():
    Dataset.from_dict({"label": ["cat"]}, Features(label=ClassLabel(names=names))).to_parquet(file)
animals = load_dataset("parquet", data_files=["a.parquet", "b.parquet"], split="train", cache_dir="cache")
labels = [animals.features["label"].int2str(row["label"]) for row in animals]
print("two cats are read as", labels)
assert labels == ["cat", "dog"]

os.mkdir("places")
place = geopandas.GeoDataFrame(geometry=geopandas.points_from_xy([10], [50], crs=4326))
place.to_parquet("places/a.parquet")
place.to_crs(3857).to_parquet("places/b.parquet")
places = geopandas.read_parquet("places")
longitudes = [round(x) for x in places.geometry.x]
print(f"one place is read as the longitudes {longitudes} in EPSG:{places.crs.to_epsg()}")
assert (longitudes, places.crs.to_epsg()) == ([10, 1113195], 4326)
PYTHON
