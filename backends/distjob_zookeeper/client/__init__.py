"""A wrapper around kazoo that adds timeouts, fails fast when disconnected, and can always close.

- `connection`: starts, replaces and stops the kazoo client.
- `requests`: sends requests, waits for their results and limits the number in flight.
- `sockets`: kazoo's handler, sockets and logger.
- `tls`: opens TLS connections.
- `probes`: queries single servers, and finds out why a connection failed.
- `factory`: creates kazoo clients from the settings or with the user's factory.

Besides kazoo's public client, handler, results and transactions, `factory` and `requests` use
private names. tests/unit/backends/test_private_names.py checks each of them. This package knows
nothing about distjob's nodes.
"""
