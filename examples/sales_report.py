"""Join three tables, and report the revenue for each region and category, largest first.

jobrunner run examples/sales_report.py --reducers 1

The two small tables are sent to every task, so only the partial totals are shuffled.
"""

import jobrunner as jr

sales = jr.read_csv("examples/data/shop/sales.csv")
products = jr.read_csv("examples/data/shop/products.csv")
stores = jr.read_csv("examples/data/shop/stores.csv")

report = (
    sales.join(products, on="product")
    .join(stores, on="store")
    .with_columns(amount=jr.col("quantity") * jr.col("cents"))
    .groupby(["region", "category"])
    .aggregate(revenue=jr.Sum("amount"), sales=jr.Count(), mean=jr.Mean("amount"))
    .sort("revenue", descending=True)
)
job = report.to_job("csv")
