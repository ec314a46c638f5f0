"""The word count of straggler.py on PySpark's `local-cluster` with speculation. Needs pyspark and Java only.

    python straggler_spark.py EXECUTORS OUTPUT INPUT...

Starts single-core executors and runs a warm-up job. Then prints "ready", waits for a line on stdin, counts the words,
and prints the seconds. straggler.py slows one executor in between.
"""

import sys
import time
from operator import add
from pathlib import Path

from pyspark.sql import SparkSession


def main() -> None:
    executors, output, *inputs = sys.argv[1:]
    builder = SparkSession.builder.master(f"local-cluster[{executors},1,1024]").appName("straggler")
    for name, value in {
        "spark.speculation": "true",
        "spark.ui.enabled": "false",
        "spark.driver.host": "127.0.0.1",
        "spark.driver.bindAddress": "127.0.0.1",
        "spark.executor.memory": "1g",
    }.items():
        builder = builder.config(name, value)
    context = builder.getOrCreate().sparkContext
    context.setLogLevel("ERROR")
    context.parallelize(range(100), 8).map(lambda number: (number % 4, 1)).reduceByKey(add, 4).collect()
    print("ready", flush=True)
    sys.stdin.readline()
    begun_at = time.monotonic()
    lines = context.textFile(",".join(inputs))
    counts = lines.flatMap(lambda line: line.split()).map(lambda word: (word, 1)).reduceByKey(add, 4)
    counts.map(lambda pair: f"{pair[0]}\t{pair[1]}").saveAsTextFile(Path(output).as_uri())
    print(time.monotonic() - begun_at, flush=True)


if __name__ == "__main__":
    main()
