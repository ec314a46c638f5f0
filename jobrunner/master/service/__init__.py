"""The master process. All of a master's I/O is here or in `group`.

`server` runs the process. `handlers` and `lock_handlers` serve requests, after `validation` has checked them.
`permissions` lists the requests that personal tokens may send.
`sanitizing` masks secrets in every command before it enters the log.
`integrations` drives notifications and external locks, and `clones` detects copied worker directories.
"""
