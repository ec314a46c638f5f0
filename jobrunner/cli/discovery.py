"""Cluster and token discovery, in order of precedence: --cluster, --dir, JOBRUNNER_CLUSTER, ./.jobrunner."""

import os
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from jobrunner.client.remote.cluster_connection import DEFAULT_DIR, TOKEN_FILE_ENV, read_token, with_ca_beside
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import AttemptId, JobId, TaskId, parse_id_path
from jobrunner.support.settings.loader import load_settings
from jobrunner.support.settings.structs import Settings

if TYPE_CHECKING:
    from jobrunner.client.remote.client import Client


class ClusterOptions(msgspec.Struct, frozen=True):
    cluster: str | None = None
    directory: Path | None = None
    token_file: Path | None = None
    connect_timeout_s: float | None = None

    def arguments(self) -> str:
        """Format these options for a suggested command in a message."""
        values = {"--cluster": self.cluster, "--dir": self.directory, "--token-file": self.token_file}
        return "".join(f" {name} {shlex.quote(str(value))}" for name, value in values.items() if value is not None)


class ClusterAddress(msgspec.Struct, frozen=True):
    addresses: tuple[str, ...]
    cluster_id: str  # Empty if unknown; the token is sufficient.
    token: str
    directory: Path | None  # None if only the addresses are known.

    @property
    def settings_file(self) -> Path | None:
        """The path of cluster.toml, or None if the cluster directory is unknown or has no such file."""
        if self.directory is None:
            return None
        file = self.directory / "cluster.toml"
        if not file.is_file():
            return None
        return file


def locate(where: ClusterOptions, environ: Mapping[str, str] = os.environ, home: Path = DEFAULT_DIR) -> ClusterAddress:
    """Locate the cluster. Raises SpecError if the cluster or its token is not found."""
    from jobrunner.client.remote.client import parse_addresses

    directory = where.directory
    address_text = where.cluster
    if not address_text and directory is None:
        address_text = environ.get("JOBRUNNER_CLUSTER")
    addresses: tuple[str, ...] = ()
    if address_text:
        addresses = parse_addresses(address_text)

    token_file = where.token_file
    if token_file is None and environ.get(TOKEN_FILE_ENV):
        token_file = Path(environ[TOKEN_FILE_ENV])
    needs_directory = not addresses or token_file is None
    if directory is None and needs_directory and home.is_dir():
        directory = home

    if directory is not None:
        recorded = _read_directory(directory)
        token = recorded.token
        if token_file is not None:
            token = read_token(token_file)
        return msgspec.structs.replace(recorded, addresses=addresses or recorded.addresses, token=token)

    if not addresses:
        raise SpecError(
            "no cluster: pass --cluster host:port,... or --dir DIR, set JOBRUNNER_CLUSTER, "
            f"or start one here with `jobrunner cluster up` (there is no {home})"
        )
    if token_file is None:
        raise SpecError(f"no token: pass --token-file FILE or --dir DIR, or set {TOKEN_FILE_ENV}")
    token = read_token(token_file)
    return ClusterAddress(addresses, cluster_id=_cluster_id_beside(token_file), token=token, directory=None)


def open_client(where: ClusterOptions, *, config: Path | None = None, sets: Sequence[str] = ()) -> "Client":
    """Return a client for the cluster, with the settings in `config` or else in its directory. Raises SpecError."""
    from jobrunner.client.remote.client import new_client, parse_addresses
    from jobrunner.client.remote.remote_cluster import RemoteCluster

    located = locate(where)
    settings = settings_of(where, config=config or located.settings_file, sets=sets)
    settings = with_ca_beside(where.token_file or os.environ.get(TOKEN_FILE_ENV), located.token, settings)

    cluster = RemoteCluster(
        parse_addresses(located.addresses),
        token=located.token,
        cluster_id=located.cluster_id,
        settings=settings,
        options=where.arguments().strip(),
    )
    return new_client(cluster)


def resolve_id(client: "Client", text: str) -> JobId | TaskId | AttemptId:
    """Resolve a job, task or attempt id, in which the job id may be a unique prefix.

    Raises SpecError if the id is malformed or ambiguous, and UnknownJob if no job matches.
    """
    job, slash, rest = text.partition("/")
    try:
        return parse_id_path(client.find_job(job) + slash + rest)
    except ValueError as error:
        raise SpecError(str(error)) from error


def settings_of(where: ClusterOptions, *, config: Path | None, sets: Sequence[str]) -> Settings:
    """Load settings from `config`, overridden by the environment and then by `sets` (--set). Raises SpecError."""
    settings = load_settings(config, sets)
    if where.connect_timeout_s is None:
        return settings
    if not 0.1 <= where.connect_timeout_s <= 86_400:
        raise SpecError(f"--connect-timeout must be from 0.1 to 86400 seconds, not {where.connect_timeout_s:g}")
    limits = msgspec.structs.replace(settings.limits, connect_timeout_ms=round(where.connect_timeout_s * 1000))
    return msgspec.structs.replace(settings, limits=limits)


def existing_directory(directory: Path | None) -> Path:
    """Return the value of --dir, or its default. Raises SpecError if that directory does not exist."""
    directory = directory or DEFAULT_DIR
    if not directory.is_dir():
        raise SpecError(f"--dir: no cluster directory {str(directory)!r}")
    return directory


def _read_directory(directory: Path) -> ClusterAddress:
    from jobrunner.cluster.directory import ClusterDir

    cluster = ClusterDir.read(directory)
    return ClusterAddress(tuple(cluster.addresses), cluster.cluster_id, cluster.token, directory)


def _cluster_id_beside(token_file: Path) -> str:
    """Return the cluster id if the token file is in a cluster directory, or an empty string."""
    try:
        return _read_directory(token_file.absolute().parent).cluster_id
    except SpecError:
        return ""
