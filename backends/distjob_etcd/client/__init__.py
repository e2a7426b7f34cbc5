"""A small etcd client that never silently resends a write that may have been applied.

- `cluster`: member selection, timeouts, authentication and failover.
- `race`, `attempt`: asks several members at once, if a request is safe to repeat.
- `members`: a member, the interface of its channel, and the methods that it serves.
- `streams`: the reader thread or task of the watch stream.
- `channel`: calls to one member, and the choice of their connection.
- `results`: how a thread or a task waits for a call.
- `connection`, `dial`: a socket's I/O, and how it is opened.
- `group`: sends concurrent transactions in one request.
- `call`, `wire`, `http2`: gRPC and HTTP/2, without I/O.
- `supplied`: the grpcio channels that a user may supply instead.
"""
