"""Notifications to external systems when a job starts or finishes.

    job event ─► NotificationOutbox (replicated) ─► leader POSTs ─► sink returns 2xx ─► RecordNotification

Delivery is logged only after the sink has responded. If the leader fails in between, the next leader resends. Delivery
is therefore at least once, and sinks can deduplicate by id.

    outbox.py       undelivered notifications; part of the replicated state
    webhook.py, openlineage.py                payload formats; no I/O
    sender.py       delivery and retries

Delivery never blocks the master's event loop, and notifications never contain the cluster secret.
"""
