"""A failed job names its input without the signature in the URL."""

import traceback

import pytest

import jobrunner as jr
from tests.support.stores.web_server import web_server

SIGNATURE = "5ec4e7c0ffee"


@pytest.mark.parametrize(
    ("content", "read", "inline"),
    [
        ("one\n", lambda url: jr.read_text(url).map(int), False),
        ("one\n", lambda url: jr.read_text(url).map(int), True),
        ("a,b\n1,2\n3\n", jr.read_csv, True),
        ('{"a":1}{"a":}{"a":2}\n', lambda url: jr.read_json(url, on_error="skip"), True),
    ],
    ids=["cluster", "function", "csv", "json"],
)
def test_error_has_no_signature(tmp_path, content, read, inline):
    (tmp_path / "data").write_text(content)

    with web_server(tmp_path) as url, pytest.raises(jr.JobrunnerError) as raised:
        read(f"{url}/data?X-Amz-Signature={SIGNATURE}").collect(inline=inline)

    shown = "".join(traceback.format_exception(raised.value))
    assert "/data?X-Amz-Signature=***" in shown
    assert SIGNATURE not in shown
