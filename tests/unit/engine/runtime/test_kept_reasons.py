"""The reason of a kept record names what a wrapping exception hides."""

import pytest

import jobrunner as jr


def caused_by(error, cause):
    error.__cause__ = cause
    return error


def chained():
    raise caused_by(RuntimeError("no answer"), caused_by(OSError("no route"), KeyError("host")))


def grouped():
    first = caused_by(OSError("no route"), KeyError("host"))
    raise ExceptionGroup("calls", [ExceptionGroup("inner", [first]), ValueError("second")])


def while_handling():
    try:
        {}["host"]
    except KeyError:
        raise RuntimeError("no answer")  # noqa: B904


def suppressed():
    try:
        {}["host"]
    except KeyError:
        raise RuntimeError("no answer") from None


def cyclic():
    error = RuntimeError("no answer")
    raise caused_by(error, error)


REASONS = {
    chained: "RuntimeError: no answer; caused by KeyError: 'host'",
    grouped: "ExceptionGroup: calls (2 sub-exceptions); caused by OSError: no route; caused by KeyError: 'host'",
    while_handling: "RuntimeError: no answer; caused by KeyError: 'host'",
    suppressed: "RuntimeError: no answer",
    cyclic: "RuntimeError: no answer",
}


def reason_of(fail, output, *, inline=True, **options):
    rows = jr.from_items(range(40)).map(lambda n: {"n": n or fail()}, on_error="keep", **options)
    rows.write_json(output, inline=inline, **({} if inline else {"masters": 1, "slots": 1}))
    (kept,) = jr.open_output(output, name="bad_records")
    return kept["reason"]


@pytest.mark.parametrize("fail", REASONS)
def test_reason_names_the_cause(fail, tmp_path):
    assert reason_of(fail, tmp_path / "out") == REASONS[fail]


@pytest.mark.parametrize("options", [{"retries": 1, "retry_delay": 0}, {"concurrency": 2}], ids=["retry", "threads"])
def test_reason_has_no_error_of_another_call(options, tmp_path):
    assert reason_of(grouped, tmp_path / "out", **options) == REASONS[grouped]


def test_reason_from_a_child_process_names_the_cause(tmp_path):
    assert reason_of(grouped, tmp_path / "out", inline=False, timeout=60) == REASONS[grouped]
