"""An attempt's side of finished work: the files and variables that it reads, and map output in a checkpoint."""
