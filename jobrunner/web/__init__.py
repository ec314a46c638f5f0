"""The web UI, REST API, metrics and event streams.

    frontend.py        HTTP front end: security headers, health probes, dedicated listener
    authorization.py   roles, signed tokens, origin checks    login.py           browser sign-in
    app.py             REST dispatch and response cache       routes.py          route table, parameter parsing
    rest.py            REST handlers                          openapi.py         OpenAPI document
    submission.py      job submission through a worker        events.py          Server-Sent Events
    source.py          the handlers' data source              trace.py           Perfetto export
    metrics.py         Prometheus exposition                  master_metrics.py  a master's metrics
    static_files.py    bundles the web UI in static/          vendor.py          updates vendored JavaScript
    report.py          single-file HTML report
    on_master.py, on_worker.py, on_client.py: setup for each kind of host process

`cluster/daemons.py` passes each daemon a function that imports its handler. The daemon calls it on the first request
from outside the cluster, so this package costs nothing until it is used.
"""
