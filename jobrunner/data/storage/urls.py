"""URL helpers: classification, canonicalization and secret masking.

No log, manifest, status or error may contain a password, signature or key. `refuse_password` rejects passwords at job
submission, and `shown_url` masks all other secrets. A `subject`, such as "output", names the URL in error messages.
"""

import os
import re
from urllib.parse import unquote

from jobrunner.data.storage.client_cache import refresh
from jobrunner.support.errors import SpecError

RESULT_PREFIX = "jobrunner-result-"  # Starts the name of the directory of a temporary output, also of a local one.

# Alternative schemes for the same store. An output is locked by its URL, which must therefore have one spelling.
_ALIASES = {"s3a": "s3", "s3n": "s3", "gcs": "gs", "abfss": "abfs", "wasb": "abfs", "wasbs": "abfs", "az": "abfs"}
_LOCAL_PREFIXES = ("file://", "local://")

# Hadoop also accepts a single slash after the scheme.
_HADOOP_PREFIXES = ("hdfs:/", "viewfs:/")

_SCHEME = re.compile(r"(?P<name>[a-z][a-z0-9+.-]+):(?P<slashes>/*)(?P<rest>.*)", re.IGNORECASE | re.DOTALL)
_ESCAPE = re.compile(r"%[0-9a-f]{2}", re.IGNORECASE)

# SQLAlchemy's URLs also name a driver, as in postgresql+psycopg2://.
DATABASE_URL = re.compile(r"(?P<scheme>postgres(?:ql)?|sqlite)(?:\+\w+)?://(?P<rest>[^\0]*)", re.IGNORECASE)

# hdfs:/dir refers to the default cluster in Hadoop's configuration.
_HADOOP_SCHEMES = ("hdfs", "viewfs")

_STORES = frozenset({*_ALIASES, *_ALIASES.values(), "webhdfs", "http", "https", "ftp", "sftp", "ssh", "adl", "oss"})
CODECS_BY_EXTENSION = {
    ".gz": "gzip",
    ".bgz": "gzip",
    ".bz2": "bz2",
    ".xz": "xz",
    ".zst": "zstd",
    ".lz4": "lz4",
    ".snappy": "snappy",
    ".deflate": "deflate",
}
# The leading master applies these patterns to arbitrary error messages, so they must match in linear time.
# The root of a package that Ray has unpacked on a node. Its name is a hash of the package's content.
RAY_PACKAGE = re.compile(r".*?/runtime_resources/(working_dir|py_modules)_files/[^/]+")
_PASSWORD = re.compile(r"(?P<before>://[^/@:]*+):(?:[^/\s]*|[^/@]*)@")
_PARAMETER_NAME = re.compile(r"(?<![\w.-])[\w.-]++=")
_PARAMETER = re.compile(rf"{_PARAMETER_NAME.pattern}[^&#\s]*")
_SECRET = re.compile("sig|token|secret|passw|pwd|credential|key|code|auth", re.IGNORECASE)


def plain_url(text: str, subject: str = "URL") -> str:
    """Normalize a Hadoop-style URL: convert file:// URLs to paths, and add the missing slashes to hdfs:/dir.

    Raises SpecError for an ambiguous URL, or a malformed one that would otherwise be mistaken for a local path.
    """
    if text.startswith("/"):
        return text
    match = _SCHEME.match(text)
    if match is None or os.path.lexists(f"{match['name']}:") or os.path.lexists(text):
        return text
    scheme = match["name"].lower()
    slashes = match["slashes"]
    rest = match["rest"]
    if scheme == "file":
        return _path_of_file_url(text, slashes, rest, subject)
    if scheme in _HADOOP_SCHEMES and len(slashes) == 1:
        return f"{scheme}:///{rest}"
    is_store = scheme in _STORES or scheme in _HADOOP_SCHEMES
    if len(slashes) == 1 or (is_store and not slashes):
        url = shown_url(f"{scheme}://{rest}")
        shown = f"{match['name']}:{slashes}{url.partition('://')[2]}"
        raise SpecError(f"the {subject} {shown} is ambiguous; write {url}, or ./{shown} for a local path")
    return text


def _path_of_file_url(text: str, slashes: str, rest: str, subject: str) -> str:
    host = ""
    if len(slashes) == 2:
        host, _, rest = rest.partition("/")
    if not slashes or host not in ("", "localhost"):
        raise SpecError(f"the {subject} {text} is ambiguous; write a path, or file:///path on this machine")
    if _ESCAPE.search(rest):
        raise SpecError(
            f"the {subject} {text} is ambiguous, because {_ESCAPE.findall(rest)[0]} may be literal, as in Hadoop, or "
            f"an escape, as in a browser; write the path alone, as /{unquote(rest)} or /{rest}"
        )
    return f"/{rest}"


def is_database_url(text: str) -> bool:
    return bool(DATABASE_URL.fullmatch(text))


def is_local(url: str) -> bool:
    return ("://" not in url or url.startswith(_LOCAL_PREFIXES)) and not url.startswith(_HADOOP_PREFIXES)


def is_object_store(url: str) -> bool:
    return scheme_of(url) in ("s3", "gs", "abfs")


def is_http(url: str) -> bool:
    return url.startswith(("http://", "https://"))


def compression_of(url: str) -> str:
    """Return the compression indicated by a file's extension, or ""."""
    return CODECS_BY_EXTENSION.get(url[url.rfind(".") :].lower(), "")


def is_utf8_encodable(path: str) -> bool:
    """Return True if a path is valid UTF-8, and can therefore be sent in a message."""
    try:
        path.encode()
    except UnicodeEncodeError:
        return False
    return True


def local_path(url: str, subject: str = "URL") -> str:
    """Return the path of a local URL (`file:///a/b`, `~/b` or a plain path). Raises SpecError for any other URL."""
    if not is_local(url):
        raise SpecError(f"{subject}: {shown_url(url)} is not a local path")
    path = plain_url(url, subject).removeprefix("local://")
    if path.startswith("~"):
        return os.path.expanduser(path)
    return path


def scheme_of(url: str) -> str:
    """Return the canonical scheme in lower case, or "file" for a local path."""
    if is_local(url):
        return "file"
    scheme = url.partition("://")[0].lower()
    return _ALIASES.get(scheme, scheme)


def server_of(url: str) -> str:
    """Return a URL without its path, such as hdfs://host:8020."""
    return "/".join(url.split("/", 3)[:3])


def canonical_url(text: str) -> str:
    """Return the canonical form of a URL. A local URL becomes an absolute path with symlinks resolved.

    The file need not exist.
    """
    if is_local(text):
        # Another host may have changed a link.
        refresh(local_path(text))
        return os.path.realpath(local_path(text))
    text = plain_url(text)
    return f"{scheme_of(text)}://{text.partition('://')[2].rstrip('/')}"


def shown_url(text: str) -> str:
    """Mask the passwords, signatures and keys of any URLs in a string with `***`."""
    if "://" not in text:
        return text
    text = _PASSWORD.sub(r"\g<before>:***@", text)
    if "?" in text:
        return _PARAMETER.sub(_mask_parameter, text)
    return text


def _mask_parameter(match: re.Match[str]) -> str:
    """Mask a secret parameter. The value of another parameter may be a URL, so look for secrets there too."""
    for inner in _PARAMETER_NAME.finditer(match[0]):
        if _SECRET.search(inner[0]):
            return f"{match[0][: inner.end()]}***"
    return match[0]


def is_in_ray_package(url: str) -> bool:
    """Return whether a URL is in Ray's copy of a `working_dir` or of `py_modules`."""
    return "/runtime_resources/" in url and RAY_PACKAGE.match(url) is not None and is_local(url)


def refuse_ray_working_directory(subject: str, url: str) -> None:
    """Raise SpecError for a canonical URL in the copy of a `working_dir`, where `ray job submit` starts a program."""
    if is_in_ray_package(url):
        raise SpecError(
            f"the {subject} {url} is in Ray's temporary copy of the working directory or of py_modules, "
            "which gets a new path after each edit and is deleted later; "
            "use an absolute path on storage that all nodes share, or a URL such as s3://bucket/path"
        )


def refuse_password(url: str, subject: str) -> None:
    """Raise SpecError for a URL that contains a password, which would persist in the masters' log."""
    if _PASSWORD.match(url, max(0, url.find("://"))):
        raise SpecError(
            f"{subject}: {shown_url(url)} contains a password, which would be stored with the job; pass it to "
            "workers via the environment, a profile or storage.config_dir",
            url=shown_url(url),
        )
