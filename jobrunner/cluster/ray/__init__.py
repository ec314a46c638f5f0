"""Runs the daemons of a cluster on Ray: `cluster up --ray` and `run --ray`.

    launch.py ──► placement.py ──► DaemonActor master-0, master-1, master-2    on a node each, if there are enough
                              ├──► DaemonActor worker-0, worker-1 ...          spread over the nodes
                              └──► Autoscaler                                  adds and removes workers

    launch.py      up, down and status              head.py          finds, starts and ends Ray itself
    daemon.py      keeps one daemon running         daemon.py    the cluster's files on a node
    autoscaler.py  follows autoscaling_policy.py    job_cluster.py   a cluster for one job

Ray places the daemons and starts them again. The masters and workers talk to each other without Ray, so jobs go on if
Ray's head dies. Then only replacements have to wait. The operator's cluster directory has the same files as one without
Ray, so all other commands work.

A master's log is on the disk of one node. If the node is lost, the master never starts with an empty log. A new member
replaces it, which needs a quorum of the others.
"""
