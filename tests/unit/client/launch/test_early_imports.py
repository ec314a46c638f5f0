"""The libraries that an embedded cluster imports before it knows its job."""

import sys
from contextlib import nullcontext

import pytest

from jobrunner.client.launch.run import expecting_run
from jobrunner.cluster import prefork
from jobrunner.cluster.kept import keeper


def test_s3_client_is_imported_early_unless_requirements_may_replace_it(monkeypatch: pytest.MonkeyPatch) -> None:
    events = []
    keeper.stop()
    monkeypatch.setattr(prefork, "head_start", lambda preload, **_: nullcontext(events.append(bool(preload))))
    monkeypatch.setattr(keeper, "stop", lambda: events.append("stop"))
    monkeypatch.setitem(sys.modules, "botocore", sys.modules.get("botocore"))
    for options in ({"output": "out"}, {"output": "s3://a/b"}, {"output": "s3://a/b", "requirements": ["boto3"]}):
        with expecting_run(options):
            pass
    assert events == [False, True, "stop", False]
