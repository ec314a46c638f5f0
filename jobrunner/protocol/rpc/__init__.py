"""RPC between processes: requests, replies and one-way messages over one TCP port per process.

      client                                                                server
    MasterClient.call ─► Connection ─► Channel ─►      Wire      ─► Channel ─► Connection ─► Handler.on_request
                           (I/O)        (pure)     frames <= 1 MiB   (pure)      (I/O)

- `client.MasterClient` calls the masters, with leader discovery and retries.
- `server.RpcServer` passes incoming requests to a `Handler`.
- `peers.PeerLinks` carries one-way messages between masters, over two connections per peer.
- `transfer` streams large blobs to and from files.
- `dialer` and `listener` open and accept connections; `wire`, `hosts`, `tls` and `address` support them.
- `tokens` signs and verifies personal tokens. `token_guard` decides who may be sent a token without TLS.
- `http` serves HTTP on the same port, for the workers' files and the web UI. `http_client` is a blocking client.

A frame is a msgpack array of envelopes (`channel.py`). An envelope's body is one msgpack value, which the handler
decodes. Only HTTP needs aiohttp, whose import would take a quarter of the time of a small job, so it is loaded lazily.

This package must not depend on message contents such as jobs, workers or logs. Only a connection's own writer task
blocks on a slow peer. Each connection's queue has a byte limit and rejects messages when full.
"""
