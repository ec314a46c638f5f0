"""Redaction of secrets from the parameters, command lines and errors that `status` displays.

The submitter redacts parameters and commands, so the masters never store secrets in these fields. Functions still
receive the real parameters through the plan, which `status` does not display. A value is redacted if its name or format
suggests a secret, and these heuristics err on the side of redacting.

Free text must stay readable, so `sanitize` matches fewer names: `KeyError: 'day'` and `key=len` are not secrets.
"""

import json
import re
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from urllib.parse import quote, quote_plus, unquote

from jobrunner.data.storage.urls import shown_url
from jobrunner.support.encoding.terminal import escape_controls
from jobrunner.support.error_text import shorten

HIDDEN = "***"

# Every master keeps this in memory and in its snapshots.
COMMAND_CHARS_MAX = 1_000

VALUE_CHARS_MAX = 200
PARAMS_MAX = 20

# A resumed run ignores the values of credentials, so a false match would give wrong results. Unlike the heuristics
# below, this list must not err on the side of secrecy. docs/reference/security.md repeats it.
_CREDENTIAL_ENDINGS = (
    "SECRET", "PASSWORD", "API_KEY", "ACCESS_KEY", "ACCESS_KEY_ID", "ACCOUNT_KEY", "PRIVATE_KEY", "SECRET_KEY",
    "API_TOKEN", "ACCESS_TOKEN", "AUTH_TOKEN", "SESSION_TOKEN", "HF_TOKEN", "HUB_TOKEN",
)  # fmt: skip
_CREDENTIAL_CHARS_MIN = 8

_WORD = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+")
_SECRET_WORDS = frozenset(
    {"auth", "bearer", "cookie", "cred", "creds", "dsn", "jwt", "key", "keys", "otp", "pass", "passwd", "pin",
     "private", "pw", "pwd", "sas", "sig", "signature"}
)  # fmt: skip
_SECRET_PARTS = re.compile(
    r"secret|passw|passphrase|credential|token(?!iz)|(api|access|private|account|shared)[._-]?key", re.I
)
_TOKENS = re.compile(r"tokens?", re.I)
_SECRET_KEY_NAME = re.compile(r"(api|access|account|shared|encryption|signing|master|license|ssh)[._-]?key", re.I)

# `token_file` is the location of a secret, not a secret.
_HARMLESS_SUFFIXES = frozenset({"file", "path", "dir"})

# The words of a name that refers to a column. Other keys, such as `stripe_key`, may be secrets of any form.
_COLUMN_KEY = re.compile(r"(group|sort|order|join|merge|partition|shard|dedup|unique|foreign)(ing)?( by)? keys?")

_SECRET_FORMS = re.compile(
    r"-----BEGIN |\beyJ[\w-]{8,}\.|\b(AKIA|ASIA)[A-Z0-9]{12,}|\b(gh[a-z]_|github_pat_|glpat-|xox[a-z]-|sk-|AIza|hf_|"
    r"npm_|pypi-|dop_v1_|sq0|rk_live_|pk_live_|sk_live_)\w{8,}|\b(bearer|basic)\s+\S{8,}",
    re.IGNORECASE,
)
_RANDOM_LOOKING = re.compile(r"[A-Za-z0-9+/=_.~-]{20,}\Z")
_HEXADECIMAL = re.compile(r"(?<![0-9a-f])[0-9a-f]{32,}(?![0-9a-f])", re.IGNORECASE)
_CLEARLY_SECRET_NAME = re.compile(
    r"(secrets?|passw(or)?d|passphrase|credentials?|token|signature|authorization|cookie|(?<![a-z])(pwd?|pass|sig)"
    r"|(api|access|private|account|shared|secret)[._-]?key)\d*\Z",
    re.IGNORECASE,
)
# An environment variable whose secret word is not the last, as in DB_PASSWORD_PROD but not in TOKEN_URL.
_CLEARLY_SECRET_VARIABLE = re.compile(r"(?<![A-Z])(?:SECRET|PASSW(?:OR)?D|PASSPHRASE|TOKEN|API_?KEY)_[A-Z0-9_]++\Z")
_HARMLESS_VARIABLE = re.compile(r"_(?:FILE|PATH|DIR|URL|URI|ENDPOINT|NAME|IDS?|TYPE|COUNT|LENGTH|LIMIT|TTL)\Z")
# In the name of a parameter, these usually refer to data, as in `sort_key` and `max_tokens`.
_AMBIGUOUS_WORDS = frozenset({"key", "keys", "tokens", "tokenizer"})
_PLAIN_WORDS = re.compile(r"(?:(?:[A-Z]?[a-z]{1,15}+){1,4}+|[A-Z]{1,15}+|\d{1,7}+)(?:[_.,/ -]++|\Z)")

# HTTP libraries leave these unquoted.
_URL_DELIMITERS = "!#$%&'()*+,/:;=?@[]"

# Masking a shorter secret wherever it occurs would garble the text.
_VALUE_CHARS_MIN = 6

# The leader applies the following patterns to the errors of jobs, so they must take linear time.
_URL = re.compile(r"(?:://|\?(?=[\w.-]++=))\S++")  # Also a query without a host, as in HTTP errors.
# The lookahead distinguishes a password from a port. Unlike `shown_url`, this handles passwords with a slash.
_URL_PASSWORD = re.compile(r"""(?P<before>://[^/@:\s\[]*+:)(?!\d*+[/?#"',])[^@\s]{1,200}+(?=@)""")

# In other schemes, this is a user or a container.
_URL_TOKEN = re.compile(r"(?P<before>https?://)[\w.~%+=-]++(?=@)")

_KNOWN_FORMS = re.compile(
    r"-----BEGIN [A-Z ]{0,20}PRIVATE KEY-----(?:[^-]|-(?!----))*+|(?<![\w-])(?:eyJ[\w-]{8,}+\.[\w.-]++"
    r"|(?:AKIA|ASIA)[A-Z0-9]{16}|(?:gh[opsu]_|github_pat_|glpat-|xox[a-z]-|sk-|AIza|pypi-|[rs]k_live_)[\w-]{16,}+"
    r"|(?:hf|npm)_[A-Za-z0-9]{30,}+|j[rc]_(?:view|submit|operate)_[\w.@-]{32,}+|Bearer [\w.~+/=-]{16,}+)"
)
# As in `curl -u user:password`.
_USER_OPTION = re.compile(r"""(?<![^\s"'`])(?P<before>(?:-u|--user)[ =]["']?[^\s:]{1,100}+:)[^\s"'`]++""")
# As in `"password": "..."`, `AccountKey=...`, `env["TOKEN"] = ...`, `password: str = ...`, `--password ...` and
# `['--password', '...']`.
_ANNOTATION = r": (?:str|bytes|SecretStr|Final|Optional|Any)(?:\[\w{1,20}+\])?(?: \| None)? = "
_NAME = re.compile(
    r"""(?<![\w.-])(?:(?P<name>[\w.-]++)\\?(?:["'](?:\](?= ?=))?)?"""
    rf"""(?P<operator>{_ANNOTATION}|[ \t]*+(?::|=(?!=))[ \t]*+)"""
    r"""|(?P<option>--?[\w.-]++)(?:["'],)?[ \t]++(?!-))(?P<quote>b?\\?["'])?"""
)
_QUOTED_VALUES = {'"': re.compile(r'(?:\\[^\n]|[^"\n])*+'), "'": re.compile(r"(?:\\[^\n]|[^'\n])*+")}
_ESCAPED_VALUE = re.compile(r"""(?:(?!\\["'])[^\n])*+""")  # A quoted value nested in another quoted string.
_CALL = re.compile(r"[\w.]{1,100}+[(\[]")
# A separator ends a bare value only if another name follows it.
_BARE_VALUE = re.compile(
    r"(?:(?i:bearer|basic|token|api-?key|negotiate|ntlm) )?"
    r"""(?:(?![;&,][\w.-]{1,40}=[^=]|["'`,)\]}]{1,8}(?:[\s;:]|\Z))\S)*+"""
)
_HEADER = re.compile(r"(?:Authorization|[Cc]ookie): *\Z")  # The values of these HTTP headers have several words.
_LINE = re.compile(r"[^\r\n]*+")


def is_credential(name: str, value: str | None) -> bool:
    """Return whether an environment variable only grants access, so that another value gives the same results."""
    return len(value or "") >= _CREDENTIAL_CHARS_MIN and name.upper().endswith(_CREDENTIAL_ENDINGS)


def credentials_in(*sources: Mapping[str, str | None]) -> list[str]:
    """Return the values of the credentials among variables. The longest comes first, since it may contain another."""
    values = {value for source in sources for name, value in source.items() if value and is_credential(name, value)}
    return sorted(values, key=lambda value: (-len(value), value))


def mask_value(name: str, value: str) -> str:
    """Return the truncated value, or `***` if its name or format suggests a secret."""
    if _has_secret_name(name, value) or looks_secret(value):
        return HIDDEN
    return shorten(_mask_word(value), VALUE_CHARS_MAX)


def mask_params(params: Mapping[str, str]) -> dict[str, str]:
    """Return the first PARAMS_MAX parameters by name, redacted for display."""
    shown = {name: mask_value(name, params[name]) for name in sorted(params)[:PARAMS_MAX]}
    if len(shown) == len(params):
        return shown
    return {**shown, "...": f"{len(params) - len(shown)} more"}


def mask_command(arguments: Sequence[str], credentials: Sequence[str] = ()) -> str:
    """Return a command as a shell-quoted string, with secrets redacted, and these credentials under any name."""
    masked = (mask_values(argument, credentials) for argument in _mask_arguments(arguments))
    return shorten(" ".join(map(_quote, masked)), COMMAND_CHARS_MAX)


def _quote(argument: str) -> str:
    """Quote an argument for a shell. The $ tells an escaped character from the same text in the original."""
    if argument.isprintable():
        return shlex.quote(argument)
    escaped = "".join(char if char.isprintable() else repr(char)[1:-1] for char in argument)
    return "$" + shlex.quote(escaped)


def program_command(arguments: Sequence[str]) -> str:
    """Return the command line of a program that uses jobrunner, omitting its arguments, which may contain secrets."""
    if not arguments or arguments[0] in ("", "-c"):
        return ""
    command = shlex.join(["python", shown_url(arguments[0])])
    if len(arguments) > 1:
        command += " ..."
    return shorten(command, COMMAND_CHARS_MAX)


def sanitize(text: str) -> str:
    """Return free text, such as an error, with its recognizable secrets masked and its control characters escaped."""
    return escape_controls(mask_text(text))


def mask_text(text: str) -> str:
    text = _URL.sub(lambda match: shown_url(f"://{match[0]}").removeprefix("://"), text)
    text = _mask_user_info(text)
    text = _KNOWN_FORMS.sub(HIDDEN, text)
    return _mask_named(text, _is_clearly_secret)


def secret_values(
    params: Mapping[str, object], *variables: Mapping[str, object], env: Mapping[str, str | None] | None = None
) -> list[str]:
    """Return the secrets among a job's parameters and among environment variables, and all values of its `env`."""
    values = set[str]()
    for name, given in (env or {}).items():
        values.update([given or "", *_secrets_of_param(name, given or "")])
    for name, value in params.items():
        values.update(_secrets_of_param(name, str(value)))
    for source in variables:
        values.update(str(value) for name, value in source.items() if is_credential(name, str(value)))
        # PWD is the shell's working directory.
        values.update(str(value) for name, value in source.items() if name != "PWD" and _is_clearly_secret(name))
    return sorted(value for value in values if len(value) >= _VALUE_CHARS_MIN)


def mask_values(text: str, values: Sequence[str]) -> str:
    """Mask known secrets wherever they occur, also in their quoted and escaped forms, and if they were cut short."""
    forms = {form for value in values for form in _escaped_forms(value)}
    # One secret may contain another.
    for form in sorted(forms, key=lambda form: (-len(form), form)):
        text = text.replace(form, HIDDEN)
        if form[:_VALUE_CHARS_MIN] in text:
            *shortened, rest = text.split("...")
            text = "...".join([*(_mask_cut_value(piece, form) for piece in shortened), rest])
    return text


def mask_stream(text: str, values: Sequence[str]) -> tuple[str, str]:
    """Return the masked start of a text that will continue, and the end that may be the start of a secret."""
    forms = {form for value in values for form in _escaped_forms(value)}
    # Masking first keeps a complete secret from being split, if it ends with its own start.
    text = mask_values(text, values)
    offsets = range(max(0, len(text) - max(map(len, forms))), len(text))
    end = next((offset for offset in offsets if any(form.startswith(text[offset:]) for form in forms)), len(text))
    return text[:end], text[end:]


def _mask_cut_value(text: str, value: str) -> str:
    """Mask the start of a secret at the end of a text that was shortened."""
    start = text.find(value[:_VALUE_CHARS_MIN], max(0, len(text) - len(value)))
    if start >= 0 and value.startswith(text[start:]):
        return text[:start] + HIDDEN
    return text


def _secrets_of_param(name: str, value: str) -> Iterator[str]:
    """Yield the parts of a parameter that `mask_value` hides, except plain words that are probably field names."""
    is_ordinary = _is_ambiguous_name(name) and _is_plain_words(value)
    if _is_clearly_secret(name) or looks_secret(value) or (_is_secret_name(name) and not is_ordinary):
        yield value
    parts = _hidden_parts(value, mask_text(value))
    parts += [part for part in _hidden_parts(value, _mask_word(value)) if not _is_plain_words(part)]
    yield from parts
    # Libraries may report a URL's password in decoded form.
    yield from map(unquote, parts)


def _is_ambiguous_name(name: str) -> bool:
    """Return whether nothing in a name suggests a secret, apart from any _AMBIGUOUS_WORDS."""
    words = [word.lower() for word in _WORD.findall(name)]
    other_words = [word for word in words if word not in _AMBIGUOUS_WORDS]
    has_other_hint = any(map(_is_secret_name, other_words))
    return not has_other_hint and not _SECRET_KEY_NAME.search(name)


def _is_plain_words(value: str) -> bool:
    """Return whether a value consists of separate words and short numbers, as `address_line_1` does."""
    offset = 0
    while word := _PLAIN_WORDS.match(value, offset):
        offset = word.end()
    return offset == len(value)


def _hidden_parts(value: str, shown: str) -> list[str]:
    """Return the parts of a value that are masked in `shown`."""
    if shown == value:
        return []
    first, *others = shown.split(HIDDEN)
    parts = []
    start = len(first)
    for number, visible in enumerate(others, 1):
        is_last = number == len(others)
        if is_last:
            end = len(value) - len(visible)
        else:
            end = value.find(visible, start)
        if end < start:
            break
        parts.append(value[start:end])
        start = end + len(visible)
    return parts


def _escaped_forms(value: str) -> set[str]:
    """Return a value as it is, and as it appears in a repr, in JSON and in a URL."""
    data = value.encode(errors="backslashreplace")
    return {
        value,
        repr(value)[1:-1],
        # Single quotes are escaped only in a string that also has double quotes.
        repr(value + '"')[1:-2],
        repr(data)[2:-1],
        repr(data + b'"')[2:-2],
        json.dumps(value)[1:-1],
        json.dumps(value, ensure_ascii=False)[1:-1],
        quote(data),
        quote(data, safe=""),
        quote(data, safe=_URL_DELIMITERS),
        quote_plus(data),
    }


def _mask_arguments(arguments: Sequence[str]) -> Iterator[str]:
    option = ""  # The option whose value comes next.
    for argument in arguments:
        if argument.startswith("--"):
            option, equals, value = argument.partition("=")
            if equals:
                yield f"{option}={_mask_option(option, value)}"
                option = ""
            else:
                yield option
        else:
            yield _mask_option(option, argument)
            is_option = argument == "-u" or (argument.startswith("-") and _is_clearly_secret(argument))
            option = argument if is_option else ""


def _mask_option(option: str, value: str) -> str:
    name, equals, rest = value.partition("=")
    if option in ("--param", "--set") and equals:
        return f"{name}={mask_value(name, rest)}"
    if _has_secret_name(option, value) or _SECRET_FORMS.search(value):
        return HIDDEN
    if option in ("-u", "--user") and ":" in value:
        return f"{value.partition(':')[0]}:{HIDDEN}"
    return _mask_word(value)


def _has_secret_name(name: str, value: str) -> bool:
    """Like `_is_secret_name`, but False for a count of a model's tokens, as in max_tokens=100."""
    is_count = value.isdecimal() and _is_plain_words(value) and not _is_clearly_secret(name)
    return _is_secret_name(_TOKENS.sub("", name) if is_count else name)


def _is_secret_name(name: str) -> bool:
    words = [word.lower() for word in _WORD.findall(name)]
    if (words and words[-1] in _HARMLESS_SUFFIXES) or _COLUMN_KEY.fullmatch(" ".join(words)):
        return False
    return bool(_SECRET_PARTS.search(name)) or not _SECRET_WORDS.isdisjoint(words)


def _is_clearly_secret(name: str) -> bool:
    suffix = name[-40:]
    if _CLEARLY_SECRET_NAME.search(suffix):
        return True
    return bool(_CLEARLY_SECRET_VARIABLE.search(suffix)) and not _HARMLESS_VARIABLE.search(suffix)


def looks_secret(value: str) -> bool:
    """Return whether a value matches a known secret format or looks random."""
    if _SECRET_FORMS.search(value) or _HEXADECIMAL.search(value):
        return True
    character_tests = (str.islower, str.isupper, str.isdigit)
    is_path = value.startswith(("/", "./", "../", "~"))
    return not is_path and bool(_RANDOM_LOOKING.match(value)) and all(any(map(test, value)) for test in character_tests)


def _mask_word(word: str) -> str:
    """Redact the secrets in one argument or parameter. In NAME=VALUE, the value extends to the end."""
    name, equals, _ = word.partition("=")
    if equals and re.fullmatch(r"[\w.-]+", name) and _is_secret_name(name):
        return f"{name}={HIDDEN}"
    word = _mask_user_info(shown_url(word))
    return _mask_named(word, _is_secret_name)


def _mask_user_info(text: str) -> str:
    """Redact the credentials before the @ of a URL, in the forms that `shown_url` does not handle."""
    text = _URL_PASSWORD.sub(rf"\g<before>{HIDDEN}", text)
    return _URL_TOKEN.sub(rf"\g<before>{HIDDEN}", text)


def _mask_named(text: str, is_secret: Callable[[str], bool]) -> str:
    text = _USER_OPTION.sub(rf"\g<before>{HIDDEN}", text)
    parts = []
    consumed = 0  # An offset into `text`.
    for match in _NAME.finditer(text):
        # An option without = may be a flag, such as -k or --sort-keys.
        if match["option"]:
            has_secret = _is_clearly_secret(match["option"])
        else:
            has_secret = is_secret(match["name"])
        if match.start() >= consumed and has_secret and (end := _end_of_value(text, match)) > match.end():
            # Python's None is no secret, and our own advice has it, as in env={"API_KEY": None}.
            if text[match.end() : end] == "None" and not match["quote"]:
                continue
            parts += [text[consumed : match.end()], HIDDEN]
            consumed = end
    return "".join([*parts, text[consumed:]])


def _end_of_value(text: str, name: re.Match[str]) -> int:
    opening = name["quote"] or ""
    operator = name["operator"] or ""
    previous_char = text[name.start() - 1 : name.start()]
    if "\\" in opening:
        pattern = _ESCAPED_VALUE
    elif opening:
        pattern = _QUOTED_VALUES[opening[-1]]
    elif _HEADER.search(name[0][-40:]):
        pattern = _QUOTED_VALUES.get(previous_char, _LINE)
    elif operator.endswith(" = ") and _CALL.match(text, name.end()):  # A line of code in a traceback.
        return name.end()
    elif previous_char in _QUOTED_VALUES and previous_char not in name[0] and operator == "=":  # '--password=a b'
        pattern = _QUOTED_VALUES[previous_char]
    else:
        pattern = _BARE_VALUE
    value = pattern.match(text, name.end())
    # The patterns also match the empty string.
    assert value is not None
    return value.end()
