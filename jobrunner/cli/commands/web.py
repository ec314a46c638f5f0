"""The `ui`, `token create` and `token revoke` commands."""

import asyncio
import getpass
import html
import json
import os
import re
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal, cast
from urllib.parse import urlencode

import msgspec
import typer

from jobrunner.cli.discovery import ClusterAddress, ClusterOptions, locate, open_client, resolve_id
from jobrunner.cli.options import takes_cluster
from jobrunner.protocol.host import is_loopback
from jobrunner.protocol.rpc import http_client
from jobrunner.protocol.rpc.address import split_address
from jobrunner.protocol.rpc.tls import client_certificates
from jobrunner.protocol.rpc.token_guard import cluster_owner
from jobrunner.protocol.rpc.tokens import AccessRole, Grant, GrantKind, Signer, check_user, generation_key
from jobrunner.support.errors import ClusterUnavailable, SpecError
from jobrunner.support.ids import AttemptId, JobId, TaskId
from jobrunner.support.settings.structs import Settings
from jobrunner.support.system.event_loop import run_loop
from jobrunner.support.system.files import user_cache

if TYPE_CHECKING:
    from jobrunner.cluster.web.access.login import TicketBody

token = typer.Typer(
    help="Manage access tokens.\n\n"
    "Access tokens give users and programs revocable access to a cluster, within a role.\n\n"
    "\b\nExample:\n  jobrunner token create grafana > grafana.token",
    no_args_is_help=True,
    rich_markup_mode=None,
)
RoleName = Literal["view", "submit", "operate"]
RoleOpt = Annotated[
    RoleName, typer.Option("--role", help="view: read-only. submit: also submit and kill own jobs. operate: all.")
]
NameArg = Annotated[str, typer.Argument(metavar="NAME", help="Name of the user or program.", show_default=False)]

# The lifetime of a sign-in link that this command opens in a browser.
_OPENED_TICKET_S = 60

_PRINTED_TICKET_S = 600  # The lifetime of a link that is only printed.
_DAY_S = 86_400
_DAYS_MAX = 3_650


@takes_cluster
def ui(
    where: ClusterOptions,
    id_text: Annotated[
        str | None, typer.Argument(metavar="[JOB|ATTEMPT]", help="Job or attempt to open.  [default: all jobs]")
    ] = None,
    role: RoleOpt = "operate",
    port: Annotated[
        int | None, typer.Option("--port", metavar="N", help="Serve the web UI locally on this port of 127.0.0.1.")
    ] = None,
    browser: Annotated[
        bool, typer.Option("--browser/--no-browser", help="Open a browser, or just print the URL.")
    ] = True,
) -> None:
    """Open the cluster's web UI in your browser.

    The printed URL is a single-use sign-in link. The browser stays signed in for 12 hours.

    For a local cluster, the masters serve the web UI directly. Other clusters require a client certificate, which your
    browser does not have, so this command serves the web UI locally until you press Ctrl-C.

    \b
    Examples:
      jobrunner ui
      jobrunner ui j-06f0
      jobrunner ui --cluster a:7100,b:7100 --token-file token --port 7180
    """
    from jobrunner.cluster.web.access.login import TicketBody

    located = locate(where)
    with open_client(where) as client:
        settings = client.settings
        info = client.cluster(stale=True)
        query = ""
        if id_text:
            query = _query_of(resolve_id(client, id_text))
    user = re.sub(r"[^A-Za-z0-9._@-]", "-", getpass.getuser())[:64]
    if client.grant is not None:
        user = client.grant.user
        role = cast(RoleName, min(AccessRole[role.upper()], client.grant.role).name.lower())
    opens = browser and _has_browser()
    body = TicketBody(role=role, user=user, seconds=_OPENED_TICKET_S if opens else _PRINTED_TICKET_S)
    leaders = [master.address for master in info.masters if master.role == "leader"]
    addresses = sorted(located.addresses, key=lambda address: address not in leaders)  # The leader first.

    def show(address: str, ticket: str) -> None:
        _show_url(f"http://{address}/{query}#t={ticket}", address, opens=opens)

    is_local = all(is_loopback(split_address(address)[0]) for address in addresses)
    is_direct = client_certificates(settings.cluster) is None and is_local

    # Masters issue tickets only for the cluster token.
    if port is None and is_direct and client.grant is None:
        show(*_request_ticket(addresses, located.token, body, timeout_s=settings.probe_timeout_s))
        return
    try:
        run_loop(_serve(located, where.arguments().strip(), settings, body, port or 0, show))
    except KeyboardInterrupt:
        print("web UI stopped", file=sys.stderr)


def _query_of(path: JobId | TaskId | AttemptId) -> str:
    if isinstance(path, str):
        return "?" + urlencode({"job": path})
    if isinstance(path, TaskId):
        return "?" + urlencode({"job": path.job})
    return "?" + urlencode({"job": path.job, "attempt": str(path).partition("/")[2]}, safe="/")


def _request_ticket(addresses: Sequence[str], token: str, body: "TicketBody", *, timeout_s: float) -> tuple[str, str]:
    """Return the address of the first responding master and its single-use sign-in ticket.

    Raises ClusterUnavailable.
    """
    payload = msgspec.json.encode(body)
    failure: object = ""
    for address in addresses:
        try:
            with http_client.request(
                address, "/tickets", token=token, certificates=None, timeout_s=timeout_s, json=payload
            ) as response:
                return address, json.loads(response.read())["ticket"]
        except OSError as error:
            failure = error
    raise ClusterUnavailable(f"no master issued a sign-in ticket: {failure}")


async def _serve(
    located: ClusterAddress,
    options: str,
    settings: Settings,
    body: "TicketBody",
    port: int,
    show: Callable[[str, str], None],
) -> None:
    """Serve the web UI locally until cancelled."""
    from jobrunner.cluster.web.access.authorization import Caller
    from jobrunner.cluster.web.servers.local_server import ClientBackend, serve_ui

    source = ClientBackend(located.addresses, located.token, located.cluster_id, settings, located.directory, options)
    try:
        caller = Caller(AccessRole[body.role.upper()], body.user)
        server, address, ticket = await serve_ui(source, caller, port=port, ticket_s=body.seconds)
        show(address, ticket)
        print("serving the web UI until you press Ctrl-C", file=sys.stderr)
        try:
            await asyncio.get_running_loop().create_future()
        finally:
            await server.stop()
    finally:
        await source.masters.close()


def _has_browser() -> bool:
    """Return whether a graphical browser is available. Otherwise `webbrowser` would start a terminal browser."""
    return sys.platform == "darwin" or any(os.environ.get(name) for name in ("DISPLAY", "WAYLAND_DISPLAY", "BROWSER"))


def _show_url(url: str, address: str, *, opens: bool) -> None:
    print(url, flush=True)
    if opens:
        _open_in_browser(url)
    elif connection := os.environ.get("SSH_CONNECTION", "").split():
        # The fields are: client address, client port, server address, server port.
        server = connection[2]
        _, _, port = address.rpartition(":")
        tunnel = f"ssh -N -L {port}:{address} {getpass.getuser()}@{server}"
        print(f"to open it from your own machine, first run this there: {tunnel}", file=sys.stderr)


def _open_in_browser(url: str) -> None:
    """Open a private file that redirects to `url`. All local users could read the ticket in a browser's arguments."""
    import webbrowser

    from jobrunner.cluster.directory import write_private

    page = Path(user_cache(), "jobrunner", "sign-in.html").absolute()
    with suppress(OSError):
        page.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_private(page, f'<meta http-equiv="refresh" content="0;url={html.escape(url)}">'.encode())
        webbrowser.open(page.as_uri())
    print("if no browser shows the web UI, open this link yourself", file=sys.stderr)


@token.command("create")
@takes_cluster
def create(
    where: ClusterOptions,
    name: NameArg,
    role: RoleOpt = "view",
    days: Annotated[int, typer.Option("--days", metavar="N", help="Days until the token expires.")] = 365,
) -> None:
    """Create an access token for a user or program.

    It works with --token-file, in Python, in the web UI, and in REST as `Authorization: Bearer TOKEN`. With TLS, its
    user also needs the cluster's ca.pem, in the directory of the token's file.

    \b
    Examples:
      jobrunner token create prometheus > prometheus.token
      jobrunner token create ann --role submit --days 30
    """
    check_user(name)
    if not 1 <= days <= _DAYS_MAX:
        raise SpecError(f"--days must be from 1 to {_DAYS_MAX}, not {days}")
    located = locate(where)
    with open_client(where) as client:
        revocation = client.kv.get(generation_key(name))

    # The revision of the user's latest revocation. A later revocation invalidates this token.
    generation = 0
    if revocation is not None:
        generation = revocation.modified
    grant = Grant(
        kind=GrantKind.TOKEN,
        role=AccessRole[role.upper()],
        user=name,
        generation=generation,
        expires_s=int(time.time()) + days * _DAY_S,
        owner_uid=cluster_owner(located.token),
    )
    print(Signer(located.token).sign(grant))


@token.command("revoke")
@takes_cluster
def revoke(where: ClusterOptions, name: NameArg) -> None:
    """Revoke a user's tokens and browser sessions.

    Tokens created afterwards are valid.

    \b
    Example:
      jobrunner token revoke ann
    """
    with open_client(where) as client:
        client.revoke_tokens(name)
    print(f"the tokens of {name} are revoked", file=sys.stderr)
