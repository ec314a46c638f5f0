"""A path into a copied package is found wherever a record holds it."""

from pathlib import Path

import pyarrow as pa
import pytest

from jobrunner import NonRetryableError
from jobrunner.engine.shipping.loading.importing import package_copy
from jobrunner.engine.shipping.loading.input_paths import refuse_package_paths

CAT = "/project/pets/cat.png"


@pytest.fixture(autouse=True)
def redirected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(package_copy, "roots", {"/project/pets": "/project/pets"})
    monkeypatch.setattr(package_copy, "redirected_path", CAT)


@pytest.mark.parametrize(
    "records",
    [
        ["", f"7,{CAT}"],
        [{"images": [{"path": CAT}]}],
        [Path(CAT)],
        [(1 << 70, "\udc80", CAT)],
        pa.record_batch({"paths": [[CAT]]}),
        pa.record_batch({"path": pa.array([CAT]).dictionary_encode()}),
    ],
)
def test_path_is_refused(records) -> None:
    with pytest.raises(NonRetryableError, match="/project/pets"):
        refuse_package_paths(records)


def test_other_paths_and_tracebacks_pass() -> None:
    refuse_package_paths(["pets/cat.png", "/project/pets2/cat.png", 'File "/project/pets/io/load.py"', object()])
