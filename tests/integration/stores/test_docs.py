"""The examples in docs/reference/object-stores.md, run against a real S3 server."""

from pathlib import Path

import fsspec
import pytest

from tests.support.docs.documentation import ROOT, read
from tests.support.stores.servers import StoreServer


@pytest.mark.extended
def test_documented_examples_run(
    seaweed_server: StoreServer, no_credentials: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for variable, value in seaweed_server.env.items():
        monkeypatch.setenv(variable, value)
    bucket = "s3://test/page"
    with fsspec.open(f"{bucket}/books/one.txt", "w") as file:
        file.write("to be or not to be\n")
    read(ROOT / "docs/reference/object-stores.md", tmp_path, {"s3://bucket": bucket})
