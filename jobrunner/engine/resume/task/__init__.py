"""An attempt's side of finished work: the files that it opens, and map output in a checkpoint."""
