"""Elastic workers on Ray, for one program's jobs (`ray=`) or for a long-running cluster (`cluster up --ray`).

    masters ──how many tasks could run──► scaler ──► reservations: one idle actor for each concurrent task
            ◄──the slots of each worker──        └─► workers: on the nodes where Ray has placed reservations

Only reservations hold Ray's resources. A worker can therefore give back all its CPUs and still serve its map output.
Pending reservations make Ray's autoscaler add nodes. Tasks and their data do not pass through Ray.

    job.py          the scaler of an embedded cluster       launch.py     up, down and status
    scaler.py       creates and watches the actors          pool.py       the scaling policy, without I/O
    nodes.py        Ray's state, as plain values            sharing.py    when slots go back, without I/O
    reservation.py  the actor that holds resources          daemon.py     the actors that run a worker or a master
    masters.py      places and replaces masters             placement.py  creates and finds actors
    head.py         finds, starts and stops Ray itself      janitor.py    deletes the files of killed processes
"""
