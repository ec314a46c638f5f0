"""Convert sales in JSON lines to a Parquet table with one directory for each day.

jobrunner run examples/daily_sales.py examples/data/sales.jsonl --output sales
python -c "import jobrunner; print(*jobrunner.open_output('sales'), sep='\\n')"
"""

from datetime import datetime

import jobrunner as jr


def to_row(sale):
    time = datetime.fromisoformat(sale["time"])
    yield {"day": time.date(), "hour": time.hour, "shop": sale["shop"], "cents": sale["cents"]}


job = jr.Job(map=to_row, input_format="jsonl", output_format=jr.Parquet(partition_by=["day"]))
