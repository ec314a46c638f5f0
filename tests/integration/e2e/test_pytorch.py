"""Jobs that use the real PyTorch, which is installed in an environment of its own on first use."""

import subprocess
from pathlib import Path

import pytest

from tests.support.programs.downloads import environment_with

pytestmark = [pytest.mark.extended, pytest.mark.timeout(1800)]

SEEDS = """
import torch
import jobrunner as jr

GENERATOR = torch.Generator()

def draw(_):
    return [torch.rand(1, dtype=torch.float64, generator=generator).item() for generator in (None, GENERATOR)]

def run(seed, timeout=None, **options):
    if seed is not None:
        torch.manual_seed(seed)
        GENERATOR.manual_seed(seed)
    return jr.from_items(range(8)).flat_map(draw, timeout=timeout).collect(mappers=4, **options)

if __name__ == "__main__":
    first = run(1)
    assert len({*first, *run(None), *run(2, timeout=100)}) == 48
    assert first == run(1)
    assert first[::2] == run(1, inline=True)[::2]
"""

LATE_IMPORT = """
import importlib.util, random
import jobrunner as jr

class Model:
    def setup_slot(self):
        import torch
        torch.manual_seed(0)
        self.layer = torch.nn.Linear(2, 2)

    def __call__(self, record):
        return draw(record)

def draw(_):
    assert importlib.util.find_spec("torch")
    import torch
    return torch.rand(1, dtype=torch.float64).item()

def run(function):
    random.seed(1)
    return jr.from_items(range(4)).map(function).collect(mappers=4, slots=2)

if __name__ == "__main__":
    for function in (Model, draw):
        first = run(function)
        assert len(set(first)) == 4 and first == run(function)
"""

TENSORS = """
import pyarrow as pa, torch
import jobrunner as jr

def frames(dtype):
    for frame in torch.ones(100, 8, dtype=getattr(torch, dtype)):
        yield {"frame": frame}

def embed(batch):
    vectors = torch.ones(len(batch), 2, requires_grad=True) * 2
    return {"id": torch.tensor(batch["id"].to_pylist()), "vector": vectors, "half": vectors[:, 0].bfloat16()}

if __name__ == "__main__":
    for options in ({"timeout": 100}, {"on_error": "skip"}):
        rows = jr.from_items(["float16", "bfloat16"]).flat_map(frames, **options)
        assert rows.map(lambda row: row["frame"].untyped_storage().nbytes()).collect() == [16] * 200

        table = jr.from_items([{"id": 7}]).map_batches(embed, timeout=options.get("timeout")).to_arrow()
        assert table.to_pylist() == [{"id": 7, "vector": [2, 2], "half": 2}]
        assert table.schema.types == [pa.int64(), pa.list_(pa.float32(), 2), pa.float32()]

    rows = jr.from_items(["uint8"]).flat_map(frames)
    assert rows.to_arrow().schema.types == [pa.list_(pa.uint8())]
    stacks = rows.map_batches(lambda batch: batch, 50, batch_format="numpy", cpus=0.5)
    assert stacks.to_arrow().schema.types == [pa.list_(pa.uint8(), 8)]
"""

RESUME = """
import contextlib, os
import torch
import jobrunner as jr

WEIGHTS = torch.ones(3)

def score(id):
    if id == 2 and not os.path.exists("fixed"):
        raise jr.NonRetryableError("not yet")
    return {"score": (torch.rand(3) if id else WEIGHTS).sum().item()}

if __name__ == "__main__":
    scores = jr.from_items(range(3)).map(score)
    torch.manual_seed(1)
    with contextlib.suppress(jr.TaskError):
        scores.write_json("out", mappers=3, slots=1)
    os.mkdir("fixed")
    torch.manual_seed(2)
    WEIGHTS = WEIGHTS.clone()
    assert scores.write_json("out", mappers=3, slots=1, resume=True).status.stages[0].reused == 1
"""


@pytest.mark.parametrize("program", [SEEDS, LATE_IMPORT, TENSORS, RESUME], ids=["seeds", "late", "tensors", "resume"])
def test_pytorch_works_as_numpy_does(program: str, tmp_path: Path) -> None:
    (tmp_path / "main.py").write_text(program)
    python = environment_with("torch==2.16.0") / "python"
    result = subprocess.run([python, "main.py"], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
