"""The sign-in link that `jobrunner run` prints.

Its ticket, a one-time password, is derived from the cluster token, so a master need not load the web UI to issue it.
"""

import hmac

# The user name of a browser that signs in with the link.
RUN_USER = "run"


def run_ticket(cluster_token: str, master_id: int) -> str:
    """Return the ticket that one master accepts once, for a read-only session."""
    return hmac.digest(cluster_token.encode(), f"jobrunner run {master_id}".encode(), "sha256").hex()[:24]


def run_link(address: str, cluster_token: str, master_id: int) -> str:
    """Return the link for the master at `address` (host:port)."""
    return f"http://{address}/#t={run_ticket(cluster_token, master_id)}"
