"""Connections between processes: one TCP port per process, with requests, replies and pushed messages.

      caller                                                              answerer
    MasterClient.call ─► Connection ─► Channel ─► WebSocket /rpc ─► Channel ─► Connection ─► Handler.on_request
                          (the I/O)     (pure)     frames <= 1 MiB   (pure)     (the I/O)      (the server's owner)
    PeerLinks.send: two connections to every other master, for messages without a reply

- Use `MasterClient` to call the masters: it finds the leader and tries again.
- Use `RpcServer` to answer requests, with a `Handler`.
- Use `PeerLinks` to send messages between masters.

aiohttp serves the port and upgrades connections. After that, `websocket.py` reads and writes the frames. A frame is a
msgpack array of envelopes (`channel.py`). The body of an envelope is one msgpack value, which its owner decodes.

This package must not know what is said: no jobs, no workers, nothing of Raft. Only a connection's own writer task waits
for a slow peer. The queue of a connection is limited in bytes, and a full queue refuses messages.
"""
