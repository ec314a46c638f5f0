"""Merge the flights that have arrived into a Delta table, exactly once, however often a night is repeated.

python examples/nightly_load.py examples/data/landing flights nightly-2013-01-02
"""

import sys
from datetime import datetime

import jobrunner as jr


def clean(flight):
    return flight | {"origin": flight["origin"].upper(), "updated": datetime.fromisoformat(flight["updated"])}


if __name__ == "__main__":
    landing, table, night = sys.argv[1:]
    new = jr.read_json(landing, incremental=True).map(clean, on_error="keep")
    new.write_delta(table, mode="merge", on="id", sequence_by="updated", schema_mode="merge", job_id=night)
