"""The storage checks of `jobrunner doctor`, which run in a child process of the client or an agent.

The client samples a URL and creates a marker there: a hidden file with a random name. A worker that finds the marker
sees the same storage. The worker also compares the sampled files, which is the only evidence for read-only storage.
Each request is a line of JSON on stdin. The child writes an empty line after its imports, followed by the response.
"""

import contextlib
import glob
import hashlib
import importlib.metadata
import os
import posixpath
import shutil
import signal
import sys
from itertools import islice
from typing import Any, Literal

import msgspec

from jobrunner.commit.directory.paths import SUCCESS
from jobrunner.commit.object_store.paths import ROOT
from jobrunner.data.storage.filesystem import open_filesystem, preload, read_head, stat_input, use_config_dir
from jobrunner.data.storage.listing import list_first
from jobrunner.data.storage.mounts import ON_OVERLAY, is_on_overlay
from jobrunner.data.storage.urls import canonical_url, is_local, scheme_of, server_of, shown_url
from jobrunner.protocol.doctor import CheckFailed, CompareUrl, DescribeHost, HostFacts, UrlComparison, UrlSample
from jobrunner.protocol.messages import Ack
from jobrunner.protocol.values import Message
from jobrunner.support.errors import SpecError
from jobrunner.support.spec.plan_values import InputFile

FILES_MAX = 1_000  # Per sample.
_SAMPLE_BYTES_MAX = 400_000  # A sample must fit in a frame.
_DIGESTS_MAX = 8
_DIGEST_BYTES = 65_536
_DIFFERENCES_MAX = 10
_REASON_CHARS_MAX = 300
_GRACE_S = 5.0  # After a timeout the parent kills this process. If the parent is gone, an alarm does.
_WITHOUT_DIRECTORIES = ("s3", "gs")
_READ_ONLY = ("http", "https")

_Kind = Literal["missing", "directory", "files"]


class SampleUrl(Message, frozen=True):
    """Sample the files at a URL. The response is UrlSample."""

    url: str
    timeout_ms: int


class CreateMarker(Message, frozen=True):
    """Create a file that exists until DeleteMarkers or EOF on stdin. The response is Ack."""

    url: str
    timeout_ms: int


class DeleteMarkers(Message, frozen=True):
    """Delete these files, if they exist. The response is Ack."""

    url: str
    others: list[str]
    timeout_ms: int


Inspection = DescribeHost | CompareUrl | SampleUrl | CreateMarker | DeleteMarkers
Finding = HostFacts | UrlComparison | UrlSample | Ack | CheckFailed


def describe_host(packages: list[str], directory: str) -> HostFacts:
    versions = {"Python": f"{sys.version_info.major}.{sys.version_info.minor}"}
    for name in packages:
        try:
            versions[name] = importlib.metadata.version(name)
        except importlib.metadata.PackageNotFoundError:
            versions[name] = ""
    if not directory:
        return HostFacts(versions, "", 0, 0)
    usage = shutil.disk_usage(directory)
    return HostFacts(versions, directory, usage.free, usage.total)


# --- client side ---


def sample_url(text: str) -> UrlSample:
    """Sample the files at a URL. Raises SpecError if no installed library supports it. Propagates storage errors."""
    url = canonical_url(text)
    kind = _kind(url)
    if kind == "missing" and (glob.has_magic(url) or scheme_of(url) in _READ_ONLY):
        kind = "files"
    listed: list[InputFile] = []
    if kind != "missing":
        listed, problems = list_first(url, FILES_MAX + 1)
        if problems:
            raise OSError(problems[0].removeprefix(f"{shown_url(url)}: "))
    files = listed[:FILES_MAX]
    while len(msgspec.msgpack.encode(files)) > _SAMPLE_BYTES_MAX:
        del files[len(files) // 2 :]
    digests = [_digest(file) for file in files[:_DIGESTS_MAX]]
    return UrlSample(
        url=url,
        kind=kind,
        files=files,
        is_complete=len(files) == len(listed),
        digests=digests,
        marker_directory=_marker_directory(url, kind),
        is_on_overlay=is_on_overlay(url),
    )


def _marker_directory(url: str, kind: _Kind) -> str:
    """Return the nearest existing directory that is not an output, where a foreign file would fail the job."""
    if scheme_of(url) in _READ_ONLY:
        return ""
    directory = url
    if kind == "files":
        directory = _parent(url)
        while glob.has_magic(directory) and directory != _parent(directory) and _kind(directory) != "directory":
            directory = _parent(directory)
    if scheme_of(url) in _WITHOUT_DIRECTORIES:
        return f"{directory}/{ROOT}"  # Jobs write here too, so permissions for the output alone suffice.
    while (found := _kind(directory)) == "missing" and directory != _parent(directory):
        directory = _parent(directory)
    if found != "directory":
        raise OSError(f"{shown_url(directory)} is not a directory")
    if _is_output(directory):
        return _parent(directory)
    return directory


def _is_output(directory: str) -> bool:
    """Return True if the directory is a job's output, or is about to be replaced by one."""
    if directory == _parent(directory) or (is_local(directory) and os.path.ismount(directory)):
        return False
    if _kind(f"{directory}/{SUCCESS}") != "missing":
        return True
    filesystem, parent = _open(_parent(directory))
    staging = f".{posixpath.basename(directory)}.jr-"
    with contextlib.suppress(OSError):
        return any(posixpath.basename(name).startswith(staging) for name in filesystem.ls(parent, detail=False))
    return False


# --- worker side ---


def compare_url(request: CompareUrl) -> UrlComparison:
    """Compare this host's view of a URL with the client's sample. Propagates storage errors."""
    sample = request.sample
    if request.marker and _kind(request.marker) == "missing":
        return UrlComparison(sees_marker=False)
    # A listing avoids one request per file. Its URLs differ from the client's if the mount is behind a symlink.
    listed = {}
    if sample.files:
        files, _ = list_first(sample.url, FILES_MAX + 1)
        listed = {file.url: file for file in files}
    digests = dict(zip((file.url for file in sample.files), sample.digests, strict=False))
    differences = ((file.url, _difference(file, listed.get(file.url), digests.get(file.url))) for file in sample.files)
    first = dict(islice(((url, text) for url, text in differences if text), _DIFFERENCES_MAX))
    write_error = ""
    if request.write_to and not sample.is_on_overlay and is_on_overlay(sample.url):
        write_error = f"it {ON_OVERLAY}"
    elif request.write_to:
        try:
            _create(request.write_to)
        except Exception as error:  # Each storage library raises its own exception types.
            write_error = _reason(error)
        try:
            _delete(request.write_to)
        except Exception as error:
            write_error = write_error or f"cannot delete files: {_reason(error)}"
    has_more = sample.is_complete and len(listed) > len(sample.files)
    return UrlComparison(differences=first, has_more_files=has_more, write_error=write_error)


def _difference(expected: InputFile, listed: InputFile | None, digest: str | None) -> str:
    """Return how a file differs from the client's, or ""."""
    try:
        found = listed or stat_input(expected.url)
    except (FileNotFoundError, NotADirectoryError):
        return "is missing"
    if is_local(found.url) and not os.access(found.url, os.R_OK):
        raise OSError(f"no permission to read {found.url}")
    if found.bytes != expected.bytes:
        return "has a different size"
    if digest is not None and _digest(found) != digest:
        return "has different content"
    # A job would treat such a difference as changed input and fail.
    if min(found.mtime_ns, expected.mtime_ns) >= 0 and found.mtime_ns != expected.mtime_ns:
        return "has a different modification time"
    if found.etag and expected.etag and found.etag != expected.etag:
        return "has a different etag"
    return ""


# --- storage-independent file access ---


def _open(url: str) -> tuple[Any, str]:
    if not is_local(url):
        return open_filesystem(url)
    from fsspec.implementations.local import LocalFileSystem

    return LocalFileSystem(), url


def _parent(url: str) -> str:
    """Return the parent directory. A root, such as a bucket, is its own parent."""
    if not is_local(url) and url == server_of(url):
        return url
    return posixpath.dirname(url)


def _kind(url: str) -> _Kind:
    filesystem, path = _open(url)
    filesystem.invalidate_cache()
    try:
        if filesystem.info(path or "/")["type"] == "directory":
            return "directory"
        return "files"
    except (FileNotFoundError, NotADirectoryError):
        return "missing"


def _digest(file: InputFile) -> str:
    head = b""
    if file.bytes:
        head = read_head(file.url, _DIGEST_BYTES)
    return hashlib.sha256(head).hexdigest()


def _create(url: str) -> None:
    filesystem, path = _open(url)
    filesystem.pipe_file(path, b"A temporary file of `jobrunner doctor`. It is safe to delete.\n")


def _delete(url: str) -> None:
    filesystem, path = _open(url)
    if _kind(url) != "missing":
        filesystem.rm_file(path)


def _reason(error: Exception) -> str:
    if isinstance(error, OSError | SpecError):
        text = getattr(error, "strerror", None) or str(error)
    else:
        text = f"{type(error).__name__}: {error}"
    text = " ".join(shown_url(str(text)).split()) or type(error).__name__
    return text[:_REASON_CHARS_MAX].encode(errors="backslashreplace").decode()


# --- child process ---


def _handle(request: Inspection, directory: str, markers: set[str]) -> Finding:
    match request:
        case DescribeHost():
            return describe_host(request.packages, directory)
        case SampleUrl():
            return sample_url(request.url)
        case CompareUrl():
            return compare_url(request)
        case CreateMarker():
            markers.add(request.url)
            _create(request.url)
        case DeleteMarkers():
            for url in (request.url, *request.others):
                _delete(url)
                markers.discard(url)
    return Ack()


def _serve(config_dir: str, directory: str) -> None:
    use_config_dir(config_dir)
    replies = os.dup(1)
    os.dup2(2, 1)  # Keep library output out of the responses.
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    markers: set[str] = set()
    try:
        with open(replies, "wb") as output:
            for line in sys.stdin.buffer:
                request = msgspec.json.decode(line, type=Inspection)
                if not isinstance(request, DescribeHost):
                    importlib.import_module("fsspec.implementations.local")
                    preload([request.sample.url if isinstance(request, CompareUrl) else request.url])
                output.write(b"\n")
                output.flush()
                signal.setitimer(signal.ITIMER_REAL, request.timeout_ms / 1000 + _GRACE_S)
                try:
                    finding = _handle(request, directory, markers)
                except Exception as error:  # Each storage library raises its own exception types.
                    finding = CheckFailed("invalid" if isinstance(error, SpecError) else "error", _reason(error))
                signal.setitimer(signal.ITIMER_REAL, 0)
                output.write(msgspec.json.encode(finding) + b"\n")
                output.flush()
    except (BrokenPipeError, msgspec.DecodeError):  # The parent has exited.
        pass
    finally:
        signal.setitimer(signal.ITIMER_REAL, 12 * _GRACE_S)
        for marker in markers:
            with contextlib.suppress(Exception):
                _delete(marker)


if __name__ == "__main__":
    _serve(*sys.argv[1:])
