"""The answers of a whole cache, as `jobrunner head` shows them."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from jobrunner.data.storage.filesystem import is_directory
from jobrunner.data.storage.urls import canonical_url, scheme_of
from jobrunner.dataset.cache.directory import SCHEMES, Directory
from jobrunner.dataset.cache.encoding import decode_answer
from jobrunner.dataset.cache.store import FileGoneError, Store


def is_cache(url: str) -> bool:
    """Return whether a job has used a directory as its cache. Raises OSError."""
    return scheme_of(url) in SCHEMES and is_directory(f"{url.rstrip('/')}/_code")


def stored_answers(url: str) -> Iterator[dict[str, object]]:
    """Yield a row for each answer, file by file. `code` names the directory of the code that has given it."""
    url = canonical_url(url).rstrip("/")
    directories = {name.partition("/")[0] for name in Directory(url).sizes() if "/" in name}
    for code in sorted(name for name in directories if not name.startswith("_")):
        store = Store(f"{url}/{code}")
        for file in store.files():
            # A running job may have merged the file.
            with suppress(FileGoneError):
                for batch in store.read(file).to_batches():
                    yield from (_shown_row(row, code) for row in batch.to_pylist())


def _shown_row(row: dict[str, Any], code: str) -> dict[str, object]:
    return {"answer": decode_answer(row["answer"]), "written": row["written"], "key": row["key"].hex(), "code": code}
