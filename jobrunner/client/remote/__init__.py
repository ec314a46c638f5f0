"""The clients of a running cluster.

client, async_client    `Client` and `AsyncClient`
remote_cluster          what both hold: the connection, the sessions and the settings
upload                  uploading and submitting a planned job
handle, notebook        a submitted job: its progress, its result and their display in a notebook
visibility              waiting until this host sees a commit on a network mount
locks, kv, sessions     named locks and the key-value store, and the sessions that own them
lease                   how long a client may rely on its locks
worker_files            the logs and code that workers serve
work_collector          `gc` for the finished work of failed jobs
cluster_connection      the blocking connection to the masters that all of these modules use

All calls block, except those of AsyncClient. A call whose outcome is indeterminate raises OutcomeUnknown and can be
retried.
"""
