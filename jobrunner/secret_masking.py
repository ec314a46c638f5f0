"""Redaction of secrets from the parameters, command lines and errors that `status` displays.

The submitter redacts parameters and commands, so the masters never store secrets in these fields. Functions still
receive the real parameters through the plan, which `status` does not display. A value is redacted if its name or format
suggests a secret, and these heuristics err on the side of redacting.

Free text must stay readable, so `sanitize` knows fewer names: `KeyError: 'day'` and `key=len` are no secrets.
"""

import re
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence

from jobrunner.storage.urls import shown_url
from jobrunner.terminal import escape_controls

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
_SURE_NAME = re.compile(
    r"(secrets?|passw(or)?d|passphrase|credentials?|token|signature|authorization|cookie|(?<![a-z])(pwd?|pass|sig)"
    r"|(api|access|private|account|shared|secret)[._-]?key)\d*\Z",
    re.IGNORECASE,
)
_VALUE_CHARS_MIN = 6  # Masking a shorter secret wherever it occurs would garble the text.

# The leader applies the following patterns to the errors of jobs, so they must take linear time.
_URL = re.compile(r"(?:://|\?(?=[\w.-]++=))\S++")  # Or the query alone, as HTTP libraries report it.
_KNOWN_FORMS = re.compile(
    r"-----BEGIN [A-Z ]{0,20}PRIVATE KEY-----(?:[^-]|-(?!----))*+|(?<![\w-])(?:eyJ[\w-]{8,}+\.[\w.-]++"
    r"|(?:AKIA|ASIA)[A-Z0-9]{16}|(?:gh[opsu]_|github_pat_|glpat-|xox[a-z]-|sk-|AIza|pypi-|[rs]k_live_)[\w-]{16,}+"
    r"|(?:hf|npm)_[A-Za-z0-9]{30,}+|j[rc]_(?:view|submit|operate)_[\w.@-]{32,}+|Bearer [\w.~+/=-]{16,}+)"
)
_USER_OPTION = re.compile(
    r"""(?<![^\s"'`])(?P<before>(?:-u|--user)[ =]["']?[^\s:]{1,100}+:)[^\s"'`]++"""
)  # As in curl.
# As in `"password": "..."`, `AccountKey=...`, `--password ...` and `['--password', '...']`.
_NAME = re.compile(
    r"""(?<![\w.-])(?:(?P<name>[\w.-]++)\\?["']?(?P<operator>[ \t]*+(?::|=(?!=))[ \t]*+)"""
    r"""|(?P<option>--?[\w.-]++)(?:["'],)?[ \t]++(?!-))(?P<quote>b?\\?["'])?"""
)
_QUOTED = {'"': re.compile(r'(?:\\[^\n]|[^"\n])*+'), "'": re.compile(r"(?:\\[^\n]|[^'\n])*+")}
_ESCAPED = re.compile(r"""(?:(?!\\["'])[^\n])*+""")  # A quoted value inside another one.
_CALL = re.compile(r"[\w.]{1,100}+[(\[]")
# A separator ends a bare value only if another name follows it.
_BARE = re.compile(r"""(?:(?:Bearer|Basic|Token) )?(?:(?![;&,][\w.-]{1,40}=[^=]|["'`,)\]}]{1,8}(?:[\s;:]|\Z))\S)*+""")


def mask_value(name: str, value: str) -> str:
    """Return the truncated value, or `***` if its name or format suggests a secret."""
    if _is_secret_name(name) or _looks_secret(value):
        return HIDDEN
    return _shorten(_mask_word(value), VALUE_CHARS_MAX)


def mask_params(params: Mapping[str, str]) -> dict[str, str]:
    """Return the first PARAMS_MAX parameters by name, redacted for display."""
    shown = {name: mask_value(name, params[name]) for name in sorted(params)[:PARAMS_MAX]}
    return shown if len(shown) == len(params) else {**shown, "...": f"{len(params) - len(shown)} more"}


def mask_command(arguments: Sequence[str]) -> str:
    """Return a command as a shell-quoted string, with secrets redacted."""
    return _shorten(shlex.join(_mask_arguments(arguments)), COMMAND_CHARS_MAX)


def program_command(arguments: Sequence[str]) -> str:
    """Return the command line of a program that uses jobrunner, omitting its arguments, which may contain secrets."""
    if not arguments or arguments[0] in ("", "-c"):
        return ""
    command = shlex.join(["python", shown_url(arguments[0])])
    return _shorten(f"{command} ..." if len(arguments) > 1 else command, COMMAND_CHARS_MAX)


def sanitize(text: str) -> str:
    """Return free text, such as an error, with its recognizable secrets masked and its control characters escaped."""
    return escape_controls(mask_text(text))


def mask_text(text: str) -> str:
    """Mask the recognizable secrets in free text."""
    text = _URL.sub(lambda match: shown_url(f"://{match[0]}").removeprefix("://"), text)
    text = _KNOWN_FORMS.sub(HIDDEN, text)
    return _mask_named(text, _is_sure_name)


def secret_values(*sources: Mapping[str, object]) -> list[str]:
    """Return the secrets among parameters or environment variables, longest first, for `mask_values`."""
    values = {str(value) for source in sources for name, value in source.items() if _is_sure_name(name)}
    values -= {source.get("PWD", "") for source in sources}  # The shell's working directory.
    return sorted((value for value in values if len(value) >= _VALUE_CHARS_MIN), key=len, reverse=True)


def mask_values(text: str, values: Sequence[str]) -> str:
    """Mask known secrets wherever they occur, also in the form that `repr` gives them."""
    for value in values:
        text = text.replace(value, HIDDEN).replace(repr(value)[1:-1], HIDDEN)
    return text


def _mask_arguments(arguments: Sequence[str]) -> Iterator[str]:
    option = ""  # The option whose value comes next.
    for argument in arguments:
        if argument.startswith("--"):
            option, equals, value = argument.partition("=")
            yield f"{option}={_mask_option(option, value)}" if equals else option
            option = "" if equals else option
        else:
            yield _mask_option(option, argument)
            is_option = argument == "-u" or (argument.startswith("-") and _is_sure_name(argument))
            option = argument if is_option else ""


def _mask_option(option: str, value: str) -> str:
    """Redact an option's value or a positional argument."""
    name, equals, rest = value.partition("=")
    if option in ("--param", "--set") and equals:
        return f"{name}={mask_value(name, rest)}"
    if _is_secret_name(option) or _SECRET_FORMS.search(value):
        return HIDDEN
    if option in ("-u", "--user") and ":" in value:
        return f"{value.partition(':')[0]}:{HIDDEN}"
    return _mask_word(value)


def _is_secret_name(name: str) -> bool:
    words = [word.lower() for word in _WORD.findall(name)]
    if words and words[-1] in _HARMLESS_ENDS:
        return False
    return bool(_SECRET_PARTS.search(name)) or not _SECRET_WORDS.isdisjoint(words)


def _is_sure_name(name: str) -> bool:
    return bool(_SURE_NAME.search(name[-40:]))


def _looks_secret(value: str) -> bool:
    """Return whether a value matches a known secret format or looks random."""
    if _SECRET_FORMS.search(value) or _HEXADECIMAL.search(value):
        return True
    kinds = (str.islower, str.isupper, str.isdigit)
    is_path = value.startswith(("/", "./", "../", "~"))
    return not is_path and bool(_RANDOM.match(value)) and all(any(map(kind, value)) for kind in kinds)


def _mask_word(word: str) -> str:
    """Redact the secrets in one argument or parameter. In NAME=VALUE, the value reaches to the end."""
    name, equals, _ = word.partition("=")
    if equals and re.fullmatch(r"[\w.-]+", name) and _is_secret_name(name):
        return f"{name}={HIDDEN}"
    return _mask_named(shown_url(word), _is_secret_name)


def _mask_named(text: str, is_secret: Callable[[str], bool]) -> str:
    """Redact the values that follow secret names."""
    text = _USER_OPTION.sub(rf"\g<before>{HIDDEN}", text)
    parts = []
    shown = 0  # The offset up to which `text` has been consumed.
    for match in _NAME.finditer(text):
        # An option without = may be a flag, such as -k or --sort-keys.
        has_secret = _is_sure_name(match["option"]) if match["option"] else is_secret(match["name"])
        if match.start() >= shown and has_secret and (end := _end_of_value(text, match)) > match.end():
            parts += [text[shown : match.end()], HIDDEN]
            shown = end
    return "".join([*parts, text[shown:]])


def _end_of_value(text: str, name: re.Match[str]) -> int:
    """Return the offset at which the value after a match of _NAME ends."""
    quote = name["quote"] or ""
    before = text[name.start() - 1 : name.start()]
    if "\\" in quote:
        pattern = _ESCAPED
    elif quote:
        pattern = _QUOTED[quote[-1]]
    elif name["operator"] == " = " and _CALL.match(text, name.end()):  # A line of code in a traceback.
        return name.end()
    elif before in _QUOTED and before not in name[0] and name["operator"] == "=":  # As in '--password=a b'.
        pattern = _QUOTED[before]
    else:
        pattern = _BARE
    value = pattern.match(text, name.end())
    assert value is not None  # The patterns also match the empty string.
    return value.end()


def _shorten(text: str, chars_max: int) -> str:
    return text if len(text) <= chars_max else f"{text[: chars_max - 3]}..."
