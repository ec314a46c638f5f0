"""What a fault costs in jobrunner and in other systems.

systems.py ──► injection.py ──► outcome.py ──► tables.py
                 └─► programs.py    the job in each system, which runs in that system's environment
                       └─► job.py   its functions, and the faults that they wait for
"""
