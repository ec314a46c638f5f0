"""The variables `http_proxy`, `https_proxy` and `no_proxy`, for aiohttp's requests to servers outside the cluster.

aiohttp's own `trust_env` would also send the passwords in ~/.netrc, and then fail requests that carry a token.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from aiohttp import ClientHandlerType, ClientRequest, ClientResponse


async def use_proxy_variables(request: "ClientRequest", handler: "ClientHandlerType") -> "ClientResponse":
    """A middleware for a session. It sees each redirect too, whose host may need another route."""
    # Slow to import, and a job on local files does not need them.
    from urllib.request import getproxies, proxy_bypass

    from yarl import URL

    url = request.url
    proxy = getproxies().get(url.scheme)
    if proxy and request.proxy is None and not proxy_bypass(f"{url.host}:{url.port}"):
        request.proxy = URL(proxy if "://" in proxy else f"http://{proxy}")
    return await handler(request)
