"""Everything that the benchmarks share. Start reading at definition.py.

    catalog.py ──► rounds.py ──► records.py ──► pages.py, chart.py
                     ├─► installation.py   installs jobrunner, and the systems that peers.py pins
                     └─► timed.py          the process in which one side runs

A timed process has only its own system's libraries, and every import counts towards its time. So the module of a
benchmark imports libraries inside its functions, as do definition.py, peers.py and answers.py.
"""
