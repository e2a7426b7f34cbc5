"""A small etcd client that never silently resends a write that may have been applied.

- `cluster`: member selection, timeouts, authentication and failover.
- `members`: a member, the interface of its channel, and the methods that it serves.
- `streams`: the reader thread or task of the watch stream.
- `channel`: calls to one member, and the choice of their connection.
- `connection`, `dial`, `wire`: a socket's I/O, how it is opened, and gRPC on HTTP/2.
- `supplied`: the grpcio channels that a user may supply instead.
"""
