"""What the commands print.

display      a job's progress and result
formatting   JSON objects and tables
stdio        guards the standard streams and the terminal
"""
