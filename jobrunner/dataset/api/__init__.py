"""The public interface of datasets. It runs in the user's program.

sources            read_parquet, from_items and the other functions that create a Dataset
dataset            Dataset and GroupedDataset, whose methods add nodes to a plan
windows            turning the windows in a call's expressions into nodes
results            running a plan, reading its records back, and explain()
collected_records  decoding the pickles of collect()
stored_results     deleting the files of materialize()
local_execution    the rule for running a query in this process
slow_paths         the advice of explain()
spellings          suggestions for the method names of pandas, Polars and Spark
display            tables as text; `any_source` finds the dataset for `jobrunner head`
"""
