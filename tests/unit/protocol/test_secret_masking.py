"""Redaction of secrets from the parameters, command lines and errors that `status` displays."""

import json
from urllib.parse import quote, quote_plus

import pytest

from jobrunner.client.remote.handle import add_resume_note
from jobrunner.protocol.secret_masking import (
    COMMAND_CHARS_MAX,
    HIDDEN,
    PARAMS_MAX,
    VALUE_CHARS_MAX,
    credentials_in,
    is_credential,
    mask_command,
    mask_params,
    mask_text,
    mask_value,
    mask_values,
    program_command,
    sanitize,
    secret_values,
)
from jobrunner.support.errors import SpecError

SECRET = "hunter2"


@pytest.mark.parametrize(
    "name",
    ["password", "DB_PASSWORD", "dbpassword", "apiKey", "api-key", "AWS_SECRET_ACCESS_KEY", "token", "authToken", "pwd",
     "SSHKey", "sas", "credentials", "client_secret", "session.cookie", "stripe_key", "group_secret_key"],
)  # fmt: skip
def test_value_with_secret_name_is_masked(name: str) -> None:
    """A short password cannot be recognized from its value alone."""
    assert mask_value(name, SECRET) == HIDDEN
    for option in (["--param", f"{name}={SECRET}"], [f"--param={name}={SECRET}"], ["--set", f"a.{name}={SECRET}"]):
        assert SECRET not in mask_command(["jobrunner", "run", "a.py", *option])


@pytest.mark.parametrize(
    "value",
    [
        "AKIAIOSFODNN7EXAMPLE",
        "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY",
        "ghp_16C7e42F292c6912E7710c838347Ae178B4a",
        "eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiIxIn0.c2ln",
        "-----BEGIN PRIVATE KEY-----\nabc",
        "Bearer abcdefgh1234",
        "9e107d9d372bb6826bd81d3542a419d6",
        "xoxb-123456789012-abcdef",
    ],
)
def test_secret_looking_value_is_masked_regardless_of_name(value: str) -> None:
    """Names such as `arg1` give no hint."""
    assert mask_value("arg1", value) == HIDDEN
    assert value not in mask_command(["jobrunner", "run", "a.py", "--param", f"arg1={value}"])


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        ("postgres://ann:hunter2@db/sales", "postgres://ann:***@db/sales"),
        ("https://store/x?sig=hunter2&day=1", "https://store/x?sig=***&day=1"),
        ('{"password": "hunter2 or so", "day": 1}', '{"password": "***", "day": 1}'),
        ("AccountName=a;AccountKey=hunter2==;B=1", "AccountName=a;AccountKey=***;B=1"),
        ("postgres://ann:a/hunter2@db/sales", "postgres://ann:***@db/sales"),
        ("https://hunter2@github.com/a", "https://***@github.com/a"),
        ("ERROR: password=hunter2", "ERROR: password=***"),
    ],
)
def test_only_secret_part_of_value_is_masked(value: str, shown: str) -> None:
    """The remainder helps identify the job."""
    assert mask_value("source", value) == shown


@pytest.mark.parametrize(
    ("name", "value"),
    [("min_length", "3"), ("day", "2026-11-22T18:00:00Z"), ("input", "s3://books/Year2024/part-00001.txt"),
     ("keyboard", "us"), ("token_file", "/etc/token"), ("id", "0b6b3cb1-6b5e-4f0e-9a5c-111111111111"),
     ("pattern", "GET /index.html"), ("group_key", "country"), ("sortKey", "col2"), ("partition-by-keys", "a,b")],
)  # fmt: skip
def test_ordinary_values_are_shown(name: str, value: str) -> None:
    """Users need them to tell runs of the same job apart."""
    assert mask_value(name, value) == value


def test_command_is_shell_quoted() -> None:
    """Users copy and paste it."""
    words = ["jobrunner", "run", "wc.py", "my books/", "--output", "out", "--token-file", "/etc/token"]
    assert mask_command(words) == "jobrunner run wc.py 'my books/' --output out --token-file /etc/token"
    assert program_command(["etl.py", "--db", SECRET]) == "python etl.py ..."
    assert program_command(["-c"]) == program_command([""]) == program_command([]) == ""


@pytest.mark.parametrize("text", ["v", "a b", "k=", "'\"\\"])
def test_stored_values_are_truncated(text: str) -> None:
    """Every master keeps them in memory and in each snapshot."""
    params, words = {f"{text}{number}": text * 300 for number in range(100)}, [text * 400] * 100
    shown = mask_params(params)
    assert len(shown) <= PARAMS_MAX + 1 and all(len(value) <= VALUE_CHARS_MAX for value in shown.values())
    assert len(mask_command(words)) <= COMMAND_CHARS_MAX


@pytest.mark.parametrize(
    "words",
    [["-cmdenv", f"DB_PASSWORD=x;{SECRET}"], ["-cmdenv", f"TOKEN=a b=c,{SECRET}"], [f"-Dfs.s3a.secret.key=a {SECRET}"],
     ["-mapper", f"load --password {SECRET}"], ["-mapper", f"load --password='a {SECRET}'"], ["-password", SECRET],
     ["-mapper", f"curl -u ann:{SECRET} host"], ["-u", f"ann:{SECRET}"], ["--", "--db-token", SECRET]],
)  # fmt: skip
def test_secrets_of_other_programs_are_masked(words: list[str]) -> None:
    assert SECRET not in mask_command(["jobrunner", "streaming", *words])


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("at http://h/day=1/a?X-Amz-Signature=hunter2&n=1", "at http://h/day=1/a?X-Amz-Signature=***&n=1"),
        ("failed with url: /a?code=hunter2 (refused)", "failed with url: /a?code=*** (refused)"),
        ("cannot reach postgres://ann:a@hunter2@db/x", "cannot reach postgres://ann:***@db/x"),
        ("mapper `false --password=x;hunter2` failed", "mapper `false --password=***` failed"),
        ("Command '['load', '--password', 'a hunter2']' failed", "Command '['load', '--password', '***']' failed"),
        ("load '--password=a hunter2' now", "load '--password=***' now"),
        ("{'Authorization': 'Basic hunter2', 'n': 1}", "{'Authorization': '***', 'n': 1}"),
        ("Authorization: Bearer hunter2\nnext", "Authorization: ***\nnext"),
        (r'"{\"api_key\": \"hunter2\"}"', r'"{\"api_key\": \"***\"}"'),
        ('    connect(password="a \\" hunter2")', '    connect(password="***")'),
        ("authorization: bearer hunter2 was refused", "authorization: *** was refused"),
        ("Authorization: Custom hunter2\r\nnext", "Authorization: ***\r\nnext"),
        ("Cookie: a=b; session=hunter2\nnext", "Cookie: ***\nnext"),
        ("curl -H 'Cookie: a=b; session=hunter2' host", "curl -H 'Cookie: ***' host"),
        ("password: str | None = 'hunter2'", "password: str | None = '***'"),
        ("os.environ['DB_PASSWORD'] = 'hunter2'", "os.environ['DB_PASSWORD'] = '***'"),
        ("DB_PASSWORD_PROD=hunter2 SECRET_KEY_BASE=hunter2", "DB_PASSWORD_PROD=*** SECRET_KEY_BASE=***"),
        ("at postgres://ann:a/hunter2#1@db/x", "at postgres://ann:***@db/x"),
        ("git+https://hunter2@github.com/a", "git+https://***@github.com/a"),
        ("Server=a;Pwd=hunter2;Database=b", "Server=a;Pwd=***;Database=b"),
        ("-----BEGIN PRIVATE KEY-----\nhunter2\n-----END", "***-----END"),
        ("denied for ghp_16C7e42F292c6912E7710c838347Ae178B4a.", "denied for ***."),
        ("a\x1b[7m\x9b\rb\r\n\tc", "a\\x1b[7m\\u009b\\x0db\r\n\tc"),
    ],
)  # fmt: skip
def test_free_text_loses_only_its_secrets_and_controls(text: str, shown: str) -> None:
    assert sanitize(text) == shown == sanitize(shown)


@pytest.mark.parametrize(
    "text",
    ["KeyError: 'day'", "    sorted(rows, key=len)", "    token = words.pop()", "    if token == 'a':",
     "max_tokens=100", "TOKEN_FILE=/etc/token", "token_count=3", "http://host:8080/a@b", "http://[::1]:80/a@b",
     "abfs://container@account/a", "    row['token'] = words.pop()", "    if row['token']: return",
     "    token: str = words.pop()",
     "TokenError: EOF in multi-line statement", "key 'a': found 1, allowed: text", "--token-file /etc/token",
     "see https://example.com/a?page=2 for code=404", "j-06f0/map/1: 9e107d9d372bb6826bd81d3542a419d6"],
)  # fmt: skip
def test_ordinary_errors_stay_readable(text: str) -> None:
    assert sanitize(text) == text


def test_error_of_the_python_api_escapes_controls() -> None:
    assert str(SpecError("input: no file a\x1b[7m")) == "input: no file a\\x1b[7m"


def test_known_secrets_are_masked_wherever_they_occur() -> None:
    values = secret_values({"db_password": "a\\hunter2", "key": "customer", "token": "1"}, {"PWD": "/home/ann"})
    assert mask_values("customer 1 in /home/ann: 'a\\\\hunter2'", values) == "customer 1 in /home/ann: '***'"


@pytest.mark.parametrize(
    ("name", "value"),
    [("password_prod", "swordfish"), ("token_prod", "swordfish"), ("secret_key_base", "swordfish"),
     ("api_key_2", "swordfish"), ("signing_key", "swordfish"), ("dsn", "swordfish"), ("auth", "swordfish"),
     ("key", "hunter22"), ("pin", "123456"), ("arg1", "9e107d9d372bb6826bd81d3542a419d6")],
)  # fmt: skip
def test_parameter_that_status_hides_is_masked_in_failures(name: str, value: str) -> None:
    assert mask_value(name, value) == HIDDEN
    assert mask_values(f"refused {value}.", secret_values({name: value})) == "refused ***."


@pytest.mark.parametrize("name", ["source", "dsn"])
@pytest.mark.parametrize(
    "value",
    ["postgres://ann:hunter%32@db/sales", "https://store/sales?sig=hunter2&token=other-one", "a=sales;pwd=hunter2",
     '{"key": "customer_id", "auth": "hunter2", "table": "sales"}'],
)  # fmt: skip
def test_secret_part_of_parameter_is_masked_in_failures(name: str, value: str) -> None:
    values = secret_values({name: value})
    assert mask_values("sales, customer_id, hunter2", values) == "sales, customer_id, ***"


@pytest.mark.parametrize(
    ("name", "value"),
    [("key", "customer_id"), ("sort_key", "address_line_1"), ("keys", "customerId,ORDER_DATE"),
     ("max_tokens", "100000"), ("tokenizer", "bert-base-uncased"), ("column", "hunter22")],
)  # fmt: skip
def test_plain_words_with_ambiguous_name_stay_in_failures(name: str, value: str) -> None:
    assert secret_values({name: value}) == []


@pytest.mark.parametrize("secret", ["hunter2!ä /+", "hunter2'ä", 'hunter2"\\ä\n'])
def test_known_secrets_are_masked_when_quoted_or_escaped(secret: str) -> None:
    values = secret_values({"password": secret})
    for write in (str, repr, quote, quote_plus, json.dumps, lambda text: repr(text.encode())):
        for text in (secret, f'"{secret}'):
            assert "hunter2" not in mask_values(write(text), values)


def test_variable_that_is_not_utf8_can_be_masked() -> None:
    values = secret_values({}, {"DB_PASSWORD_PROD": "hunter2\udcff"})
    assert mask_values("a hunter2\udcff", values) == "a ***"


def test_command_with_masked_value_is_not_offered_for_pasting() -> None:
    error = SpecError("failed")
    add_resume_note(error, mask_command(["jobrunner", "run", "a.py", "--param", f"password={SECRET}"]))
    assert error.__notes__ == ["to reuse its finished tasks, run it again with --resume"]


def test_known_secret_is_masked_where_text_was_shortened() -> None:
    text = "wait... bad key made-up-Zq... (made-up by made-...)"
    assert mask_values(text, ["made-up-Zq7x41"]) == "wait... bad key ***... (made-up by made-...)"


def test_advice_to_remove_a_variable_is_not_masked() -> None:
    advice = 'do without it with env={"API_KEY": None}'
    assert mask_text(advice) == advice
    assert mask_text('password="None", token=Nonesuch') == 'password="***", token=***'


def test_credential_has_a_listed_ending_and_eight_characters() -> None:
    names = ["OPENAI_API_KEY", "AWS_ACCESS_KEY_ID", "client_secret", "HF_TOKEN", "PGPASSWORD"]
    others = ["MAX_TOKENS", "EOS_TOKEN", "TOKEN_BUDGET", "SORT_KEY", "API_KEY_FILE"]
    assert [name for name in names + others if is_credential(name, "12345678")] == names
    assert not is_credential("API_KEY", "1234567")


def test_command_hides_credentials_under_any_name() -> None:
    credentials = credentials_in({"API_KEY": "key-of-ann", "REGION": "north-east"})
    assert (
        mask_command(["run", "--param", "who=key-of-ann", "north-east"], credentials)
        == "run --param 'who=***' north-east"
    )
