"""The definitions and small tools that all other packages share.

    spec/                plain values that describe a job: parts of its plan, parameters and column types
    settings/            every setting, and its sources and validation
    system/              files, processes and clocks, with all Linux-specific code
    encoding/            checksums and other small encodings
    annotations          the annotations of users' code, on every version of Python
    bytecode             the questions that other modules ask about compiled code
    errors, ids          the exceptions; the ids of jobs, tasks and attempts
    expression_advice    what to write for a method that expressions lack
    extras, failpoints   optional dependencies; the places where a test can stop a process
    proxies              the proxy variables, for requests to servers outside the cluster
    format_versions      the refusal of data that a newer release has stored
    window_hook          how datasets give the reducers their method `over`

May use: no other package of jobrunner.
Start reading at `errors.py` and `ids.py`.
"""
