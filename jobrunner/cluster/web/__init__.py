"""The web UI, REST API, metrics and event streams.

    servers/           the HTTP front end, and its setup on a master, a worker and a client
    access/            authorization and sign-in
    api/               the REST API and event streams
    monitoring/        Prometheus metrics
    static_files.py    bundles the web UI in static/

`cluster/daemons.py` passes each daemon a function that imports its handler. The daemon calls it on the first request
from outside the cluster, so this package costs nothing until it is used.
"""
