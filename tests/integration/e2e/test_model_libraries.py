"""Ray Data, Hugging Face's datasets and GeoPandas as the writers of a job's input and the readers of its output."""

import subprocess
from pathlib import Path

import pytest

from tests.support.programs.downloads import MODEL_LIBRARIES, environment_with

pytestmark = [pytest.mark.extended, pytest.mark.timeout(1800)]

# It runs with and without the library, since importing one registers its extension types.
JOB = """
import jobrunner as jr

rows = jr.read_parquet("in")
kept = rows.select("id").join(rows.filter(jr.col("id") > 0), on="id", broadcast=False)
kept.sort("id").rename({"x": "y"}).write_parquet(output, masters=1)
"""
PROGRAM = """
import glob, subprocess, sys
import numpy as np
{library}
subprocess.run([sys.executable, "-c", "output = 'unregistered'" + {job!r}], check=True)
check(sorted(glob.glob("unregistered/part-*")))
output = "registered"
{job}
check(sorted(glob.glob("registered/part-*")))
"""
LIBRARIES = {
    "ray": """
import ray.data

ray.init(address="local", num_cpus=2, include_dashboard=False)
items = [{"id": id, "x": np.full((2, 3), id, "float32"), "ragged": np.ones((id + 1, 2))} for id in range(3)]
ray.data.from_items(items, override_num_blocks=1).write_parquet("in")

def check(parts):
    rows = sorted(ray.data.read_parquet(parts).take_all(), key=lambda row: row["id"])
    for row, item in zip(rows, items[1:], strict=True):
        np.testing.assert_array_equal(row["y"], item["x"], strict=True)
        np.testing.assert_array_equal(row["ragged"], item["ragged"], strict=True)
""",
    "datasets": """
import PIL.Image
from datasets import Array2D, ClassLabel, Dataset, Features, Image, List, Value, load_dataset

label = ClassLabel(names=["cat", "dog"])
features = Features(id=Value("int64"), x=label, tags=List(label), image=Image(), matrix=Array2D((2, 3), "float32"))
row = {"x": 1, "tags": [0], "image": PIL.Image.new("RGB", (4, 5)), "matrix": np.ones((2, 3))}
written = Dataset.from_list([{"id": id, **row} for id in range(3)], features)
written.to_parquet("in")

def check(parts):
    read = load_dataset("parquet", data_files=parts, split="train", cache_dir="cache")
    assert read.features == written.rename_column("x", "y").features, read.features
    assert [row["image"].size for row in read] == [(4, 5)] * 2
""",
    "geopandas": """
import geopandas

points = geopandas.points_from_xy([0, 1, 2], [5, 6, 7], crs=25832)
written = geopandas.GeoDataFrame({"id": range(3), "other": points.to_crs(4326), "x": points}, geometry="x")
written.to_parquet("in", write_covering_bbox=True)

def check(parts):
    read = geopandas.read_parquet(parts[0].partition("/")[0])
    assert (read.geometry.name, read.crs.to_epsg(), read["other"].crs.to_epsg()) == ("y", 25832, 4326)
    assert list(read.geometry) == list(points[1:])
""",
}


@pytest.mark.parametrize("library", LIBRARIES)
def test_library_reads_its_own_types_back(library: str, tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(PROGRAM.format(library=LIBRARIES[library], job=JOB))
    subprocess.run([environment_with(*MODEL_LIBRARIES) / "python", "program.py"], cwd=tmp_path, check=True)
