"""An attempt's side of finished work.

finished_work    copies a matching result instead of running, and keeps the attempt's own result
opened_files     observes the files that the attempt reads
"""
