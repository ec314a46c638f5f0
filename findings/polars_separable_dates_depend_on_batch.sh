#!/usr/bin/env bash
# str.to_date without a format guesses one from the first value, so `meta.is_row_separable` is rightly false for it.
# Inside list.eval or struct.with_fields it is true, although the guess still spans rows: "03/04/2026" is a date in a
# batch of its own, but null after "2026-01-02".
# Observed with the version below, on Python 3.11 and Linux. Requires PyPI. The script fails if the behaviour changes.
set -euo pipefail
here=$(mktemp -d); trap 'rm -rf "$here"' EXIT; cd "$here"
python3 -m pip install --quiet --disable-pip-version-check --target packages polars==2.2.0
PYTHONPATH=packages python3 - <<'PYTHON'
import polars as pl

frame = pl.DataFrame({"text": ["2026-01-02", "03/04/2026"]})
assert not pl.col("text").str.to_date(strict=False).meta.is_row_separable(schema=frame.schema)

for expression in [
    pl.col("text").str.split(",").list.eval(pl.element().str.to_date(strict=False)).list.first(),
    pl.struct("text").struct.with_fields(pl.field("text").str.to_date(strict=False)).struct.field("text"),
]:
    together = frame.select(expression)[1, 0]
    alone = frame[1:].select(expression).item()
    print(f"{expression}: {alone} alone, {together} after another row")
    assert expression.meta.is_row_separable(schema=frame.schema)
    assert (str(alone), together) == ("2026-04-03", None)
PYTHON
