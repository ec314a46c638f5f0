"""Parsing and validation of the lock service URL in `output.external_lock`.

Example: zookeeper://zk1:2181,zk2:2181/jobs?auth=/etc/jobrunner/zookeeper
"""

import re
from importlib.util import find_spec

import msgspec

from jobrunner.support.errors import SpecError
from jobrunner.support.extras import install_command

_DEFAULT_PORTS = {"zookeeper": 2181, "etcd": 2379, "consul": 8500}
_LIBRARIES = {"zookeeper": "kazoo", "etcd": "etcd3gw", "consul": "consul"}

# Each is the path of a file on the masters' hosts.
_OPTIONS = ("auth", "ca", "cert", "key")

_RECIPES = ("kazoo", "curator")  # The ZooKeeper client libraries whose lock conventions can be followed.
_URL_FORMS = "zookeeper://HOST:PORT/PATH, etcd://... or consul://..."
_URL = re.compile(r"(?P<kind>[a-z]+)://(?P<hosts>[^/?#]+)(?P<path>/[^?#]*)?(\?(?P<options>[^#]*))?")
_HOST = re.compile(r"(?P<name>\[[0-9a-fA-F:.]+\]|[\w.-]+)(:(?P<port>\d{1,5}))?")

# ZooKeeper rejects these in names.
_CONTROL_CHAR = re.compile(r"[\x00-\x1f\x7f-\x9f\ud800-\uf8ff\ufff0-\uffff]")


class ExternalLockAddress(msgspec.Struct, frozen=True):
    """A parsed lock service URL. `shown` is its display form, without the path and options."""

    kind: str
    shown: str
    hosts: tuple[tuple[str, int], ...]
    path: str  # "" or "/PATH".
    options: dict[str, str]

    def lock_name(self, output: str) -> str:
        """Return the name of an output's lock, in the form that the service's own tools accept.

        The part after the URL's path contains no `/`, because in etcd a lock on `a` would also wait for `a/b`.
        """
        name = f"{self.path}/{output.replace('/', ':')}"
        if self.kind == "consul":
            return name.removeprefix("/")
        return name


def parse_external_lock(url: str) -> ExternalLockAddress:
    """Parse a lock service URL. Raises SpecError, never including a possible password in the message."""
    match = _URL.fullmatch(url)
    # A password may contain "?" too.
    without_options = re.split(rf"\?(?:{'|'.join(_OPTIONS)}|recipe)=", url)[0]
    if "@" in without_options:
        raise SpecError(
            "output.external_lock must not contain a user or password; "
            "put them in a file on the masters' hosts, and add ?auth=FILE"
        )
    if match is None or match["kind"] not in _DEFAULT_PORTS:
        raise SpecError(f"output.external_lock must be {_URL_FORMS}, not {url.partition('?')[0]!r}")

    kind = match["kind"]
    hosts = []
    for text in match["hosts"].split(","):
        host = _HOST.fullmatch(text)
        if host is None or not 0 < int(host["port"] or 1) < 65_536:
            raise SpecError(f"output.external_lock must list HOST or HOST:PORT, separated by commas, not {text!r}")
        hosts.append((host["name"].strip("[]"), int(host["port"] or _DEFAULT_PORTS[kind])))

    path = (match["path"] or "").rstrip("/")
    has_dot_segment = any(segment in (".", "..") for segment in path.split("/"))
    if "//" in path or _CONTROL_CHAR.search(path) or has_dot_segment:
        raise SpecError(f"the path in output.external_lock must consist of names with one / between them, not {path!r}")

    return ExternalLockAddress(
        kind=kind,
        shown=f"{kind}://{match['hosts']}",
        hosts=tuple(hosts),
        path=path,
        options=_options(kind, match["options"] or ""),
    )


def _options(kind: str, text: str) -> dict[str, str]:
    options = {}
    for part in filter(None, text.split("&")):
        name, _, value = part.partition("=")
        if name == "recipe" and kind == "zookeeper":
            if value not in _RECIPES:
                raise SpecError(f"recipe= in output.external_lock must be {' or '.join(_RECIPES)}, not {value!r}")
        elif name not in _OPTIONS:
            allowed = list(_OPTIONS)
            if kind == "zookeeper":
                allowed.append("recipe")
            raise SpecError(f"output.external_lock has no option {name!r}; its options are {', '.join(allowed)}")
        elif not value.startswith("/"):
            raise SpecError(f"{name}= in output.external_lock must be the absolute path of a file")
        options[name] = value
    tls_files = options.keys() & {"ca", "cert", "key"}
    if tls_files not in (set(), {"ca"}, {"ca", "cert", "key"}):
        raise SpecError("output.external_lock has only some of ca, cert and key; give ca alone, or all three")
    return options


def check_external_lock(url: str, output: str) -> None:
    """Check that this process is able to request the external lock for `output`. Raises SpecError."""
    address = parse_external_lock(url)
    if _CONTROL_CHAR.search(output):
        raise SpecError(f"output.external_lock cannot lock the output {output!r}, whose name has control characters")
    if find_spec(_LIBRARIES[address.kind]) is None:
        raise SpecError(
            f"output.external_lock: {address.kind}:// needs a library that is not installed where the masters run: "
            f"{install_command(address.kind)}"
        )
