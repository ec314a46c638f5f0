"""The output committer for file systems that can rename a directory atomically, including HDFS."""
