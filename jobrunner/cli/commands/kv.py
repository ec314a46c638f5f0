"""The `kv` subcommands for the key-value store: `get`, `put`, `delete`, `list` and `watch`."""

import json
import sys
from typing import Annotated

import typer

from jobrunner.cli.discovery import ClusterOptions, open_client
from jobrunner.cli.options import JsonOpt, takes_cluster
from jobrunner.cli.output.formatting import change_object, key_object, to_json
from jobrunner.support.errors import RequestRefused

kv = typer.Typer(
    help="Read and write the cluster's key-value store.\n\n"
    "The store is held in the masters' memory. Use it for configuration, not bulk data.\n\n"
    "\b\nExample:\n  jobrunner kv put config/rate 5;  jobrunner kv get config/rate",
    no_args_is_help=True,
    rich_markup_mode=None,
)

KeyArg = Annotated[str, typer.Argument(metavar="KEY", help="Key, such as config/rate.", show_default=False)]
PrefixArg = Annotated[str, typer.Argument(metavar="PREFIX", help="Key prefix to match.  [default: all]")]
IfModifiedOpt = Annotated[
    int | None,
    typer.Option(
        "--if-modified", metavar="N", help="Exit 2 unless the key was last modified at revision N (0: key is absent)."
    ),
]


@kv.command("get")
@takes_cluster
def get(where: ClusterOptions, key: KeyArg, as_json: JsonOpt = False) -> None:
    """Print the value of a key.

    The value is printed verbatim, with no trailing newline. Exits with status 2 if the key does not exist.

    \b
    Example:
      jobrunner kv get config/rate
    """
    with open_client(where) as client:
        entry = client.kv.get(key)
    if entry is None:
        raise RequestRefused(f"no key {key}")
    if as_json:
        print(to_json(key_object(entry)))
    else:
        sys.stdout.buffer.write(entry.value)
        sys.stdout.buffer.flush()


@kv.command("put")
@takes_cluster
def put(
    where: ClusterOptions,
    key: KeyArg,
    value: Annotated[str, typer.Argument(metavar="VALUE", help="Value, or `-` to read stdin.", show_default=False)],
    if_modified: IfModifiedOpt = None,
) -> None:
    """Set a key and print the store's new revision.

    \b
    Examples:
      jobrunner kv put config/rate 5
      jobrunner kv put config/rate 6 --if-modified 17      only if last modified at revision 17
    """
    if value == "-":
        data = sys.stdin.buffer.read()
    else:
        data = value.encode()
    with open_client(where) as client:
        written = client.kv.put(key, data, if_modified=if_modified)
    if written is None:
        raise RequestRefused(f"key {key} was not last modified at revision {if_modified}")
    print(written.modified)


@kv.command("delete")
@takes_cluster
def delete(where: ClusterOptions, key: KeyArg, if_modified: IfModifiedOpt = None) -> None:
    """Delete a key.

    Exits with status 2 if the key does not exist.

    \b
    Example:
      jobrunner kv delete config/rate
    """
    with open_client(where) as client:
        deleted = client.kv.delete(key, if_modified=if_modified)
    if deleted:
        return
    if if_modified is None:
        raise RequestRefused(f"no key {key}")
    raise RequestRefused(f"key {key} does not exist, or was not last modified at revision {if_modified}")


@kv.command("list")
@takes_cluster
def list_keys(where: ClusterOptions, prefix: PrefixArg = "", as_json: JsonOpt = False) -> None:
    """List keys. With --json, include their values.

    \b
    Example:
      jobrunner kv list config/ --json
    """
    with open_client(where) as client:
        entries = client.kv.list(prefix)
    if as_json:
        print(to_json({"keys": [key_object(entry) for entry in entries]}))
        return
    for entry in entries:
        print(entry.key)


@kv.command("watch")
@takes_cluster
def watch(
    where: ClusterOptions,
    prefix: PrefixArg = "",
    revision: Annotated[
        int | None, typer.Option("--revision", metavar="N", help="Revision to start from.  [default: now]")
    ] = None,
) -> None:
    """Stream changes as JSON, one object per line.

    Exits with status 2 if the changes since --revision have already been compacted.

    \b
    Example:
      jobrunner kv watch config/
    """
    with open_client(where) as client:
        for change in client.kv.watch(prefix, revision=revision):
            print(json.dumps(change_object(change), ensure_ascii=False), flush=True)
