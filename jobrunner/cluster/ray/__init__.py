"""Running a cluster's daemons on Ray: `cluster up --ray`, and `ray=` or `run --ray` for a single job.

    launch.py ──► placement.py ──► DaemonActor master-0, master-1, master-2    one per node, if there are enough
                              ├──► DaemonActor worker-0, worker-1 ...          spread across the nodes
                              └──► Autoscaler                                  adds and removes workers

    launch.py      up, down and status                head.py                finds, starts and stops Ray itself
    placement.py   actors and the placement group     daemon.py              supervises one daemon on its node
    autoscaler.py  the autoscaler actor               autoscaling_policy.py  its scaling rules
    job.py         a cluster for one job              janitor.py             cleans up if its driver is killed
    sizing.py      workers that fit the free CPUs

Ray places and restarts the daemons. Masters and workers communicate without Ray, so if Ray's head dies, jobs continue
and only replacements are delayed. The operator's cluster directory has the same files as without Ray, so all other
commands work unchanged.

A master's log is stored on one node's disk. If that node is lost, the master is never restarted with an empty log; a
new member replaces it, which requires a quorum of the others.
"""
