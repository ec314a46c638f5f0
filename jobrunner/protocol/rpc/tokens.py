"""Personal tokens and cookies, which name a user and a role.

    jr_view_grafana_0_6947c1d0_3e8_5b1f…    kind, role, user, generation, expiry, the cluster's owner, signature

The kind is followed by the number of the token's format, unless that is 1.

The signing key is derived from the cluster token (the shared secret), so verifying a token needs no list of tokens.
`jobrunner token revoke` writes a per-user key in the key-value store. That key's revision is the user's generation,
and tokens from any other generation are rejected.
"""

import hmac
import re
from datetime import UTC, datetime
from enum import IntEnum, StrEnum

import msgspec

from jobrunner.support.errors import Denied, SpecError
from jobrunner.support.format_versions import newer_format

_SIGNATURE_CHARS = 32
_TOKEN_START = re.compile(r"jr(?P<format>\d{0,9})_(view|submit|operate)_")
_USER = re.compile(r"[A-Za-z0-9._@-]{1,64}")


class AccessRole(IntEnum):
    """A caller's permission level. Each role includes the lower ones."""

    NONE = 0  # Static files and health probes only.
    VIEW = 1
    SUBMIT = 2  # Submit jobs and kill own jobs.
    OPERATE = 3


class GrantKind(StrEnum):
    TOKEN = "jr"
    COOKIE = "jc"


class Grant(msgspec.Struct, frozen=True):
    """The claims in a signed token or cookie."""

    kind: GrantKind
    role: AccessRole
    user: str
    generation: int
    expires_s: int  # Unix time.
    owner_uid: int = 0  # The user who runs the cluster. Without TLS, clients send the token to that user's processes.

    def check_expiry(self, now_s: float) -> None:
        if self.expires_s <= now_s:
            raise Denied(f"token expired on {datetime.fromtimestamp(self.expires_s, UTC):%Y-%m-%d %H:%M} UTC")

    def check_generation(self, current: int) -> None:
        if current != self.generation:
            raise Denied(f"the tokens of {self.user} were revoked")

    def require(self, role: AccessRole | None) -> None:
        """Raise Denied unless this grant includes `role`. A `role` of None requires the cluster token."""
        if role is None:
            raise Denied(f"this needs the cluster token, not the personal token of {self.user}")
        if self.role < role:
            raise Denied(f"this needs the role {role.name.lower()}, but {self.user} has {self.role.name.lower()}")


def claims_of(text: str) -> Grant | None:
    """Return what a token claims, without verifying it, or None for other text such as the cluster token."""
    try:
        start, generation, expires, owner, _ = text.rsplit("_", 4)
        kind, role, user = start.split("_", 2)
        return Grant(
            kind=GrantKind(kind),
            role=AccessRole[role.upper()],
            user=user,
            generation=int(generation, 16),
            expires_s=int(expires, 16),
            owner_uid=int(owner, 16),
        )
    except KeyError, ValueError:
        return None


def refuse_other_format(text: str) -> None:
    """Raise Denied if text that has no `claims_of` is a personal token of another release."""
    match = _TOKEN_START.match(text)
    if match is None:
        return
    if match["format"]:
        raise Denied(newer_format("this token", found=int(match["format"]), supported=1).message + " on the cluster")
    raise Denied("this token is incomplete, or older than jobrunner 0.1.0; get a new one: jobrunner token create")


class Signer:
    def __init__(self, cluster_token: str) -> None:
        self._key = hmac.digest(cluster_token.encode(), b"jobrunner access", "sha256")

    def sign(self, grant: Grant) -> str:
        numbers = f"{grant.generation:x}_{grant.expires_s:x}_{grant.owner_uid:x}"
        text = f"{grant.kind}_{grant.role.name.lower()}_{grant.user}_{numbers}"
        return f"{text}_{self._signature(text)}"

    def read(self, kind: GrantKind, text: str, now_s: float) -> Grant:
        """Verify `text` and return its grant. Raises Denied if it is expired or not signed by this cluster."""
        body, _, signature = text.rpartition("_")
        presented = signature.encode(errors="surrogateescape")
        if not hmac.compare_digest(presented, self._signature(body).encode()) or not body.startswith(f"{kind}_"):
            raise Denied("invalid token for this cluster")
        grant = claims_of(text)
        assert grant is not None
        grant.check_expiry(now_s)
        return grant

    def _signature(self, text: str) -> str:
        return hmac.digest(self._key, text.encode(errors="surrogateescape"), "sha256").hex()[:_SIGNATURE_CHARS]


def check_user(name: str) -> str:
    """Validate and return a token's user name. Raises SpecError if it is invalid."""
    if not _USER.fullmatch(name):
        raise SpecError(f"a user name must consist of 1 to 64 letters, digits and any of . _ @ -, not {name!r}")
    return name


def check_owner(role: AccessRole, user: str, *, owner: str) -> None:
    """Raise Denied unless a caller may modify a job that belongs to `owner`."""
    if role < AccessRole.OPERATE and user != owner:
        raise Denied(f"this job belongs to {owner or 'nobody'}, so {user} needs the role operate to change it")


def generation_key(user: str) -> str:
    """Return the key whose revision is the user's generation. The generation is 0 if the key is absent."""
    return f"jobrunner/tokens-revoked/{user}"
