"""An in-memory data source for the web UI and REST API, built on the fake masters of the CLI tests."""

from collections.abc import Mapping
from typing import Any

from jobrunner.cluster.web.access.authorization import SESSION_SECRET, Authorizer
from jobrunner.protocol.client import AttemptInfo
from jobrunner.protocol.rpc.tokens import AccessRole, Grant, GrantKind, Signer
from jobrunner.protocol.values import LogChunk
from jobrunner.support.settings.structs import Settings
from tests.support.fakes.cli import FakeMasters


class FakeSource:
    """A source that forwards requests to `masters`. `logs` maps stream names to their contents."""

    def __init__(self, masters: FakeMasters | None = None, **logs: bytes) -> None:
        self.settings = Settings()
        self.cluster_id = "c" * 32
        self.masters = masters or FakeMasters()
        self.logs = logs
        self.applied = 7

    async def call(self, message: Any) -> Any:
        return await self.masters.call(message, deadline_s=1, timeout_s=1)

    async def log(self, info: AttemptInfo, stream: str, offset: int) -> LogChunk:
        whole = self.logs.get(stream, b"")
        return LogChunk(whole[offset:], offset, len(whole), "worker")

    def index(self) -> int:
        return self.applied


SECRET = "c" * 64
NOW = 1_800_000_000.0


def make_authorizer(generations: Mapping[str, int] = {}, wall: float = NOW) -> Authorizer:
    async def generation(user: str) -> int:
        return generations.get(user, 0)

    return Authorizer(
        cluster_id="251c504d", cluster_token=SECRET, generation=generation,
        host_names=["", " Jobs.Example.com:443", "node7:7100"], wall=lambda: wall,
    )  # fmt: skip


def token(kind: GrantKind = GrantKind.TOKEN, secret: str = SECRET, **changes: Any) -> str:
    given = {"role": AccessRole.VIEW, "user": "grafana", "generation": 0, "expires_s": int(NOW) + 1}
    return Signer(secret).sign(Grant(kind, **(given | changes)))


def session(cookie: str, secret: str = SECRET) -> dict[str, str]:
    """Return the headers of a page that has signed in and got this cookie."""
    authorizer = Authorizer(cluster_id="", cluster_token=secret, host_names=(), generation=make_authorizer().generation)
    return {"Cookie": f"jobrunner={cookie}", SESSION_SECRET: authorizer.secret_of(cookie)}


def bearer(text: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {text}"}
