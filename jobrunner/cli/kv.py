"""The commands `kv get`, `put`, `delete`, `list` and `watch`, for the cluster's key-value store."""

import sys
from typing import Annotated

import typer

from jobrunner.cli.connect import ClusterOptions, open_client
from jobrunner.cli.options import JsonOpt, takes_cluster
from jobrunner.errors import Refused

kv = typer.Typer(
    help="Read and write the cluster's key-value store.\n\n"
    "The masters keep it in memory: it is for settings and the like, not for data.\n\n"
    "\b\nExample:\n  jobrunner kv put config/rate 5;  jobrunner kv get config/rate",
    no_args_is_help=True,
    rich_markup_mode=None,
)

KeyArg = Annotated[str, typer.Argument(metavar="KEY", help="Any text, such as config/rate.", show_default=False)]
PrefixArg = Annotated[str, typer.Argument(metavar="PREFIX", help="Only keys that begin with it.  [default: all]")]
IfModifiedOpt = Annotated[
    int | None,
    typer.Option(
        "--if-modified", metavar="N", help="Only if revision N wrote the key (0: there is no such key); else exit 2."
    ),
]


@kv.command("get")
@takes_cluster
def get(where: ClusterOptions, key: KeyArg, as_json: JsonOpt = False) -> None:
    """Print the value of a key.

    The value is printed as it is, without a new line. Exit status 2 if there is no such key.

    \b
    Example:
      jobrunner kv get config/rate
    """
    from jobrunner.cli.present import key_object, to_json

    with open_client(where) as client:
        item = client.kv.get(key)
    if item is None:
        raise Refused(f"no key {key}")
    if as_json:
        print(to_json(key_object(item)))
    else:
        sys.stdout.buffer.write(item.value)
        sys.stdout.buffer.flush()


@kv.command("put")
@takes_cluster
def put(
    where: ClusterOptions,
    key: KeyArg,
    value: Annotated[str, typer.Argument(metavar="VALUE", help="Text; `-` reads stdin.", show_default=False)],
    if_modified: IfModifiedOpt = None,
) -> None:
    """Write a value, and print the new revision of the store.

    \b
    Examples:
      jobrunner kv put config/rate 5
      jobrunner kv put config/rate 6 --if-modified 17      only if nobody has written it since revision 17
    """
    data = sys.stdin.buffer.read() if value == "-" else value.encode()
    with open_client(where) as client:
        written = client.kv.put(key, data, if_modified=if_modified)
    if written is None:
        raise Refused(f"key {key} is not of revision {if_modified}")
    print(written.modified)


@kv.command("delete")
@takes_cluster
def delete(where: ClusterOptions, key: KeyArg, if_modified: IfModifiedOpt = None) -> None:
    """Delete a key. Exit status 2 if there is no such key.

    \b
    Example:
      jobrunner kv delete config/rate
    """
    with open_client(where) as client:
        deleted = client.kv.delete(key, if_modified=if_modified)
    if not deleted:
        raise Refused(f"no key {key}" + ("" if if_modified is None else f" of revision {if_modified}"))


@kv.command("list")
@takes_cluster
def list_keys(
    where: ClusterOptions,
    prefix: PrefixArg = "",
    as_json: JsonOpt = False,
) -> None:
    """List the keys. With --json, show their values too.

    \b
    Example:
      jobrunner kv list config/ --json
    """
    from jobrunner.cli.present import key_object, to_json

    with open_client(where) as client:
        items = client.kv.list(prefix)
    if as_json:
        print(to_json({"keys": [key_object(item) for item in items]}))
        return
    for item in items:
        print(item.key)


@kv.command("watch")
@takes_cluster
def watch(
    where: ClusterOptions,
    prefix: PrefixArg = "",
    revision: Annotated[
        int | None, typer.Option("--revision", metavar="N", help="Begin with this revision.  [default: begin now]")
    ] = None,
) -> None:
    """Print every change as it happens, as one JSON object a line.

    Exit status 2 if the masters have already deleted the changes since --revision.

    \b
    Example:
      jobrunner kv watch config/
    """
    import json

    from jobrunner.cli.present import change_object

    with open_client(where) as client:
        for change in client.kv.watch(prefix, revision=revision):
            print(json.dumps(change_object(change), ensure_ascii=False), flush=True)
