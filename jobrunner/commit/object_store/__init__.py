"""The output committer for object stores, which have no atomic rename."""
