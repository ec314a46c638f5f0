"""What the planner knows about some built-in sources, beyond the public `DataSource`."""

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from jobrunner.data.formats.binary.whole_files import Files
from jobrunner.data.formats.inputs import DataSource, FileInputFormat, FileSource, InputFormat, has_own_schema
from jobrunner.data.formats.provenance import Provenance
from jobrunner.data.formats.read_context import ScanWork
from jobrunner.data.storage.globs import ListingOptions

if TYPE_CHECKING:
    from jobrunner.data.storage.listing import Listing


class MemorySource(DataSource):
    """Records in the submitter. It gives as many splits as requested, which contain the records."""

    pins_versions = True

    def __init__(self, format: InputFormat, records: Iterable[object], count: int) -> None:
        """`records` stand for the records when runs are compared. They may be iterated several times."""
        super().__init__(format)
        self.records = records
        self.count = count

    def provenance(self, urls: Sequence[str]) -> Provenance:
        return Provenance(identity=tuple(urls), values=(self.records,))


class QuerySource(DataSource):
    """A table or query in a database, whose size is unknown."""

    @property
    def default_urls(self) -> tuple[str, ...]:
        """The input to read if the run does not name any."""
        return ()

    def shown_urls(self, urls: Sequence[str]) -> Iterable[str]:
        """Return names for the input that also identify it outside this run, if possible. Raises SpecError."""
        return urls


class ListedFileSource(FileSource):
    """Files that a dataset has already chosen and, if there is an estimate of the `work`, measured."""

    listing: "Listing | None"
    work: ScanWork | None


def urls_or_default(format: InputFormat, urls: Sequence[str]) -> tuple[str, ...]:
    source = format.open_source()
    return source.default_urls if not urls and isinstance(source, QuerySource) else tuple(urls)


def scan_listing_of(format: InputFormat) -> "Listing | None":
    source = format.open_source()
    return source.listing if isinstance(source, ListedFileSource) else None


def scan_work_of(format: InputFormat) -> ScanWork | None:
    source = format.open_source()
    return source.work if isinstance(source, ListedFileSource) else None


def may_know_columns(format: InputFormat) -> bool:
    """Return False if the input never has a schema, so that planning need not look at it."""
    source = format.open_source()
    if isinstance(source, FileSource):
        return source.may_know_columns
    return type(source).scan is not DataSource.scan or has_own_schema(format)


def listing_options(format: InputFormat) -> ListingOptions:
    if isinstance(format, Files):
        return ListingOptions(as_records=True, reads_underscores=True)
    return ListingOptions(as_records=isinstance(format, FileInputFormat) and format.open_source().chooses_splits)
