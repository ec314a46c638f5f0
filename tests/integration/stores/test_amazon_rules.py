"""The tests' S3 gives the answers that the sources in tests/support/stores/amazon.py describe."""

import uuid
from collections.abc import Callable
from typing import Any

import pytest
from botocore.exceptions import ClientError

from tests.support.stores.servers import StoreServer, s3_client


class Key:
    """Requests for one new key."""

    def __init__(self, client: Any) -> None:
        self._client = client
        self.name = f"{uuid.uuid4().hex}/a"

    def __getattr__(self, operation: str) -> Callable[..., Any]:
        call = getattr(self._client, operation)
        return lambda **arguments: call(**{"Bucket": "test", "Key": self.name} | arguments)

    def upload(self, data: bytes) -> dict[str, Any]:
        """Begin an upload, and return the arguments that complete it."""
        upload = self.create_multipart_upload()["UploadId"]
        etag = self.upload_part(UploadId=upload, PartNumber=1, Body=data)["ETag"]
        return {"UploadId": upload, "MultipartUpload": {"Parts": [{"PartNumber": 1, "ETag": etag}]}}

    def content(self) -> bytes:
        return bytes(self.get_object()["Body"].read())


@pytest.fixture(scope="module")
def client(amazon_server: StoreServer) -> Any:
    return s3_client(amazon_server.endpoint)


@pytest.fixture
def key(client: Any) -> Key:
    return Key(client)


@pytest.mark.parametrize("is_bulk", [False, True])
def test_delete_outranks_an_earlier_upload(client: Any, key: Key, is_bulk: bool) -> None:
    key.put_object(Body=b"old")
    upload = key.upload(b"new")
    with pytest.raises(ClientError, match="PreconditionFailed"):
        key.complete_multipart_upload(**upload, IfNoneMatch="*")
    if is_bulk:
        client.delete_objects(Bucket="test", Delete={"Objects": [{"Key": key.name}]})
    else:
        key.delete_object()
    with pytest.raises(ClientError, match="ConditionalRequestConflict"):
        key.complete_multipart_upload(**upload, IfNoneMatch="*")
    key.complete_multipart_upload(**upload)
    with pytest.raises(ClientError, match="NoSuchKey"):
        key.content()


def test_upload_that_began_last_wins_and_may_be_completed_again(key: Key) -> None:
    first, second = key.upload(b"first"), key.upload(b"second")
    for _ in range(2):
        key.complete_multipart_upload(**second, IfNoneMatch="*")
    key.complete_multipart_upload(**first)
    assert key.content() == b"second"


def test_completion_names_the_current_parts(key: Key) -> None:
    upload = key.upload(b"first")
    key.upload_part(UploadId=upload["UploadId"], PartNumber=1, Body=b"second")
    with pytest.raises(ClientError, match="InvalidPart"):
        key.complete_multipart_upload(**upload)


@pytest.mark.parametrize("operation", ["put_object", "delete_object"])
def test_version_of_a_missing_key_is_not_found(key: Key, operation: str) -> None:
    with pytest.raises(ClientError, match="NoSuchKey"):
        getattr(key, operation)(IfMatch='"0123456789abcdef0123456789abcdef"')


def test_prefix_is_not_an_object(key: Key) -> None:
    key.put_object(Key=f"{key.name}/below", Body=b"tea")
    with pytest.raises(ClientError, match="NoSuchKey"):
        key.content()
