"""A small etcd client that never silently resends a write that may have been applied.

- `members`: the gRPC channel of each cluster member.
- `calls`: unary calls, blocking and asyncio.
- `streams`: the watch stream and its reader thread or task.
- `cluster`: member selection, timeouts, authentication and failover.
"""
