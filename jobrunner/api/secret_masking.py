"""Redaction of secrets from the job parameters and command line that `status` displays.

Redaction happens before submission, so the masters never store secrets in these fields. Functions still receive the
real parameters through the plan, which `status` does not display.

A value is redacted if its name or format suggests a secret. The heuristics err on the side of redacting.
"""

import re
import shlex
from collections.abc import Iterator, Mapping, Sequence

from jobrunner.storage.urls import shown_url

HIDDEN = "***"
COMMAND_CHARS_MAX = 1_000  # Every master keeps this in memory and in its snapshots.
VALUE_CHARS_MAX = 200
PARAMS_MAX = 20

_WORD = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+")
_SECRET_WORDS = frozenset(
    {"auth", "bearer", "cookie", "cred", "creds", "dsn", "jwt", "key", "keys", "otp", "pass", "passwd", "pin",
     "private", "pw", "pwd", "sas", "sig", "signature"}
)  # fmt: skip
_SECRET_PARTS = re.compile(
    r"secret|passw|passphrase|credential|token|(api|access|private|account|shared)[._-]?key", re.I
)
_HARMLESS_ENDS = frozenset({"file", "path", "dir"})  # `token_file` is the location of a secret, not a secret.
_SECRET_FORMS = re.compile(
    r"-----BEGIN |\beyJ[\w-]{8,}\.|\b(AKIA|ASIA)[A-Z0-9]{12,}|\b(gh[a-z]_|github_pat_|glpat-|xox[a-z]-|sk-|AIza|hf_|"
    r"npm_|pypi-|dop_v1_|sq0|rk_live_|pk_live_|sk_live_)\w{8,}|\b(bearer|basic)\s+\S{8,}",
    re.IGNORECASE,
)
_RANDOM = re.compile(r"[A-Za-z0-9+/=_.~-]{20,}\Z")
_HEXADECIMAL = re.compile(r"(?<![0-9a-f])[0-9a-f]{32,}(?![0-9a-f])", re.IGNORECASE)
# As in `"password": "..."`, `AccountKey=...`.
_NAME = re.compile(r"""(?P<name>[\w.-]+)["']?\s*[:=]\s*(?P<quote>["']?)""")
_VALUES = {"": re.compile(r"""[^\s"',;&}]*"""), '"': re.compile(r'[^"]*'), "'": re.compile(r"[^']*")}


def mask_value(name: str, value: str) -> str:
    """Return the truncated value, or `***` if its name or format suggests a secret."""
    if _is_secret_name(name) or _looks_secret(value):
        return HIDDEN
    return _shorten(_mask_text(value), VALUE_CHARS_MAX)


def mask_params(params: Mapping[str, str]) -> dict[str, str]:
    """Return the first PARAMS_MAX parameters by name, redacted for display."""
    shown = {name: mask_value(name, params[name]) for name in sorted(params)[:PARAMS_MAX]}
    return shown if len(shown) == len(params) else {**shown, "...": f"{len(params) - len(shown)} more"}


def mask_command(arguments: Sequence[str]) -> str:
    """Return a `jobrunner` command as a shell-quoted string, with secrets redacted."""
    return _shorten(shlex.join(_mask_arguments(arguments)), COMMAND_CHARS_MAX)


def program_command(arguments: Sequence[str]) -> str:
    """Return the command line of a program that uses jobrunner, omitting its arguments, which may contain secrets."""
    if not arguments or arguments[0] in ("", "-c"):
        return ""
    command = shlex.join(["python", shown_url(arguments[0])])
    return _shorten(f"{command} ..." if len(arguments) > 1 else command, COMMAND_CHARS_MAX)


def _mask_arguments(arguments: Sequence[str]) -> Iterator[str]:
    option = ""  # The option whose value comes next.
    for argument in arguments:
        if argument.startswith("--"):
            option, equals, value = argument.partition("=")
            yield f"{option}={_mask_option(option, value)}" if equals else option
            option = "" if equals else option
        else:
            yield _mask_option(option, argument)
            option = ""


def _mask_option(option: str, value: str) -> str:
    """Redact an option's value or a positional argument."""
    name, equals, rest = value.partition("=")
    if option in ("--param", "--set") and equals:
        return f"{name}={mask_value(name, rest)}"
    if _is_secret_name(option) or _SECRET_FORMS.search(value):
        return HIDDEN
    return _mask_text(value)


def _is_secret_name(name: str) -> bool:
    words = [word.lower() for word in _WORD.findall(name)]
    if words and words[-1] in _HARMLESS_ENDS:
        return False
    return bool(_SECRET_PARTS.search(name)) or not _SECRET_WORDS.isdisjoint(words)


def _looks_secret(value: str) -> bool:
    """Return whether a value matches a known secret format or looks random."""
    if _SECRET_FORMS.search(value) or _HEXADECIMAL.search(value):
        return True
    kinds = (str.islower, str.isupper, str.isdigit)
    is_path = value.startswith(("/", "./", "../", "~"))
    return not is_path and bool(_RANDOM.match(value)) and all(any(map(kind, value)) for kind in kinds)


def _mask_text(text: str) -> str:
    """Redact secrets embedded in a string: in URLs, and in the values of secret-looking names."""
    text = shown_url(text)
    parts, shown = [], 0  # `shown` is the offset up to which `text` has been consumed.
    for match in _NAME.finditer(text):
        if match.start() >= shown and _is_secret_name(match["name"]):
            value = _VALUES[match["quote"]].match(text, match.end())
            assert value is not None  # The patterns also match the empty string.
            parts += [text[shown : match.end()], HIDDEN if value[0] else ""]
            shown = value.end()
    return "".join([*parts, text[shown:]])


def _shorten(text: str, chars_max: int) -> str:
    return text if len(text) <= chars_max else f"{text[: chars_max - 3]}..."
