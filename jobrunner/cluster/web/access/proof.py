"""How a server proves itself to an open page, before the page sends its session again.

Once a master has stopped, any local program can take its port. A page therefore gets a key when it loads, and after a
lost connection sends nothing but challenges until one is answered.

    GET proof                       returns {"name", "key", "port"}: a new key, which follows from its random name
    GET proof?name=…&challenge=…    returns {"answer", "port"}: the HMAC of "CHALLENGE PORT" with that key

`port` is the one on which the request has arrived. Without it, the program could pass a challenge to another master.
"""

import hmac
import secrets
from collections.abc import Mapping

PROOF = "/proof"


def proof_response(cluster_token: bytes, query: Mapping[str, str], port: int) -> dict[str, object]:
    if "challenge" not in query:
        name = secrets.token_hex(16)
        return {"name": name, "key": _key(cluster_token, name), "port": port}
    key = _key(cluster_token, query.get("name", ""))
    return {"answer": _digest(key.encode(), f"{query['challenge']} {port}"), "port": port}


def _key(cluster_token: bytes, name: str) -> str:
    return _digest(cluster_token, f"jobrunner proof {name}")


def _digest(key: bytes, text: str) -> str:
    return hmac.digest(key, text.encode(errors="replace"), "sha256").hex()
