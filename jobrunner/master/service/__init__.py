"""The master process: its RPC server and request handlers.

`server` runs the process. `handlers` and `lock_handlers` serve requests, after `validation` has checked them.
`permissions` lists the requests that personal tokens may send.
`sanitizing` masks secrets in every command before it enters the log.
`integrations` drives notifications and external locks, and `clones` detects copied worker directories.
"""
