"""Blocking HTTP requests that carry a token. They use no proxy and follow no redirect, which could see the token."""

from typing import TYPE_CHECKING

from jobrunner.protocol.rpc.address import split_address
from jobrunner.protocol.rpc.tls import Certificates, client_context
from jobrunner.protocol.rpc.token_guard import check_recipient

if TYPE_CHECKING:
    import http.client


def connect(
    address: str, *, token: str, certificates: Certificates | None, timeout_s: float
) -> "http.client.HTTPConnection":
    """Open a connection that may carry `token`. It never reconnects. Raises OSError, such as UntrustedPeer."""
    # Slow to import, and a job with one worker does not need it.
    import http.client

    host, port = split_address(address)
    if certificates is None:
        connection = http.client.HTTPConnection(host, port, timeout=timeout_s)
    else:
        connection = http.client.HTTPSConnection(host, port, timeout=timeout_s, context=client_context(certificates))

    # After a response that closes the connection, the next request would open another one without the check.
    connection.auto_open = 0
    try:
        connection.connect()
        if certificates is None:
            check_recipient(token, local=connection.sock.getsockname(), peer=connection.sock.getpeername())
    except BaseException:
        connection.close()
        raise
    return connection


def request(
    address: str,
    path: str,
    *,
    token: str,
    certificates: Certificates | None,
    timeout_s: float,
    json: bytes | None = None,
) -> "http.client.HTTPResponse":
    """Send a GET, or a POST of `json`, on a new connection. The caller must close the response.

    Raises OSError. For a status other than 200, that is an HTTPError.
    """
    import http.client
    from urllib.error import HTTPError

    # With "close", the response takes the socket over.
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json", "Connection": "close"}
    connection = connect(address, token=token, certificates=certificates, timeout_s=timeout_s)
    try:
        connection.request("GET" if json is None else "POST", path, json, headers)
        response = connection.getresponse()
    except (OSError, http.client.HTTPException) as error:
        connection.close()
        raise ConnectionError(f"{address}: {error}") from error

    if response.status != http.HTTPStatus.OK:
        response.close()
        connection.close()
        raise HTTPError(path, response.status, response.reason, response.headers, None)
    return response
