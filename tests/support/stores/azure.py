"""A proxy that makes Azurite follow Azure's reference for our one conditional request, Put Blob with If-None-Match: *.

"Specifying conditional headers for Blob service operations" gives 412 for every write whose condition fails. Azurite
answers this one with 409 BlobAlreadyExists. The tests run with both answers.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import fsspec

from tests.support.stores.proxy import Proxy, Request, Response, proxy_before
from tests.support.stores.servers import StoreServer


class AzureProxy(Proxy):
    def send(self, request: Request) -> Response:
        response = super().send(request)
        if response.status != 409 or request.header("If-None-Match") is None:
            return response
        headers = [("x-ms-error-code", "ConditionNotMet"), ("Content-Type", "application/xml")]
        return Response(412, headers, b"<Error><Code>ConditionNotMet</Code><Message>It exists.</Message></Error>")


@contextmanager
def like_azure(server: StoreServer) -> Iterator[StoreServer]:
    """Yield the same server behind an AzureProxy."""
    with proxy_before(server.endpoint, AzureProxy) as (endpoint, _):
        yield server.at(endpoint)


@contextmanager
def new_azure_clients() -> Iterator[None]:
    """Empty fsspec's cache before and after. It ignores the environment, so it may hold another server's client."""
    clear_cache = fsspec.get_filesystem_class("abfs").clear_instance_cache
    clear_cache()
    try:
        yield
    finally:
        clear_cache()
