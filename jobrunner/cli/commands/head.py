"""The `head` command, which shows the start of a file, directory, output or table without a cluster."""

from typing import Annotated

import typer

from jobrunner.cli.options import ConfigOpt, SetOpt
from jobrunner.data.storage.filesystem import storage_errors
from jobrunner.data.storage.options import StorageOptions
from jobrunner.support.errors import SpecError, TaskError
from jobrunner.support.settings.loader import load_settings

PathArg = Annotated[
    str, typer.Argument(metavar="PATH", help="File, directory, glob, URL or name of a table.", show_default=False)
]
RowsOpt = Annotated[int, typer.Option("-n", "--rows", metavar="N", min=0, help="Number of rows.")]
FormatOpt = Annotated[
    str | None,
    typer.Option(
        "--format",
        metavar="NAME[:K=V,...]",
        help="Input format, if it cannot be detected from the extension, the manifest or the table's log.",
    ),
]


def head(
    path: PathArg, rows: RowsOpt = 10, format: FormatOpt = None, config: ConfigOpt = None, sets: SetOpt = None
) -> None:
    """Print the columns and first rows of data.

    Reads a file, a directory, the output of a job, or a Delta, Iceberg or database table, as a dataset would. It also
    shows the answers in a cache. It needs no cluster. Long values are cut, and columns that do not fit the terminal
    continue below.

    \b
    Examples:
      jobrunner head orders.csv
      jobrunner head s3://bucket/sales -n 3
      jobrunner head flights.csv.zip --format csv:null_values=n/a
      jobrunner head export.dat --format 'csv:delimiter=;'
      jobrunner head shop.sales --format iceberg:catalog=./lake
      jobrunner head orders --format database:url=postgresql://db/shop
    """
    from jobrunner.dataset.api.any_source import dataset_at
    from jobrunner.dataset.api.sources import read

    settings = load_settings(config, sets or ())
    try:
        with StorageOptions(settings.storage).applied(), storage_errors("input"):
            dataset = read(path, format) if format else dataset_at(path, rows_min=rows)
        dataset.show(rows, settings=settings)
    except TaskError as error:
        # The input is at fault, and the user has started no job.
        raise SpecError(error.message) from error
