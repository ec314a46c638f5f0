"""Appends the files in landing/ to a table, under a job_id."""

import sys

import jobrunner as jr

if __name__ == "__main__":
    kind, night = sys.argv[1:]
    options = {"mode": "append", "job_id": night, "inline": True}
    if kind == "delta":
        result = jr.read_csv("landing", incremental=True).write_delta("payments", **options)
    elif kind == "iceberg":
        result = jr.read_csv("landing", incremental=True).write_iceberg("shop.payments", **options)
    else:
        result = jr.read_csv(f"landing/{night}.csv").write_database("sqlite:///shop.db", "payments", **options)
    print(result.report.outcome)
