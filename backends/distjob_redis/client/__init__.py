"""A Redis client that never resends a command that the server may have executed.

redis-py opens the connections, with TLS and credentials, and authenticates. Its command methods are
not used: they resend a command whose reply was lost, and their errors do not say whether a command
was sent at all.

Start with `server.Router`, the interface through which the backend sends all commands.
"""
