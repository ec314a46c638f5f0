"""Starting and stopping a cluster's masters and workers, and its web UI.

    directory.py      the cluster directory: addresses, pids, token, settings
    addresses.py      bind and advertised addresses
    certificates.py   TLS certificate generation
    daemons.py        runs one master or worker in the foreground, as under systemd or Kubernetes
    local.py          `cluster up` and `cluster down`: the same daemons in the background on this machine
    embedded.py       masters and workers forked from one `jobrunner run`
    idle_cluster.py   keeps an embedded cluster for the next run of a Python program
    prefork.py        starts an embedded cluster's fork server before the job is known
    run_directory.py  a run's temporary directory, and cleanup after killed runs
    ray/              the same daemons on a Ray cluster
    web/              the web UI, the REST API and metrics, which the daemons serve
    members.py        online membership changes
    recovery.py       backup, restore and disaster recovery

May use: `master`, `worker` and all below them.
Start reading at `daemons.py`.
"""
