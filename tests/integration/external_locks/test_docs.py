"""Runs the examples in docs/reference/external-locks.md against real servers."""

from pathlib import Path

import pytest

from tests.integration.external_locks.servers import Etcd, ZooKeeper, missing
from tests.support.docs.documentation import ROOT, read

MISSING = missing(Etcd) or missing(ZooKeeper)


@pytest.mark.skipif(bool(MISSING), reason=MISSING)
def test_documentation_examples_work(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    servers = []
    for kind in (Etcd, ZooKeeper):
        directory = tmp_path / kind.kind
        directory.mkdir()
        servers.append(kind(directory))
    addresses = [f"127.0.0.1:{lock_service.port}" for lock_service in servers]
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", addresses[0])
    try:
        (tmp_path / "page").mkdir()
        read(
            ROOT / "docs/reference/external-locks.md",
            tmp_path / "page",
            dict(zip(("127.0.0.1:2379", "127.0.0.1:2181"), addresses, strict=True)),
        )
    finally:
        for lock_service in servers:
            lock_service.kill()
