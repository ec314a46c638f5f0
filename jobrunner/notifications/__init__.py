"""Notices: tell programs outside the cluster that a job runs or has ended.

    job changes ─► NotificationOutbox (replicated) ─► the leader sends ─► sink answers 2xx ─► RecordNotification ─►
    taken

The order matters: only after the sink has answered does the log say so. If the leader is lost between the two, the next
one sends again. So a sink gets each notice at least once, and knows repeats by their id.

    outbox.py       which notices are not taken yet; part of the masters' state
    webhook.py, openlineage.py, traces.py     what a notice looks like; no I/O
    sender.py       sends, waits, and tries again

A notice never waits on the masters' loop, and never gets the cluster's secret.
"""
