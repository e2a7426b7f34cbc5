"""Building blocks for backends. To write a backend, start with `distjob.backend.connection`.

What a backend implements or uses:

- ``source``: the interfaces `StoreConnection` and `Subscription`, and the error `StoreError`.
- ``runtime``: the I/O runtime, which lets one implementation serve threads and asyncio.
- ``sections``, ``transport``: validation of settings, hosts, URLs and TLS files.
- ``tls``: the cause of a failed TLS connection.
- ``credentials``: passwords that are read from their files again for each login.
- ``settling``: rejection of commits that arrive too late.
- ``appending``: the format of log entries that are appended to a value.
- ``identity``: detection of a store that was replaced or has lost its data.
- ``migration``: migration of a namespace from distjob 0.1.0.
- ``findings``: results for ``distjob doctor``.
- ``interrupts``: an event and a thread start that survive an exception from a signal handler.
- ``greenlets``: detection of eventlet and gevent.

What distjob uses to turn a connection into a store:

- ``opened``: the `Store` and `AsyncStore` wrappers, and the translation of errors.
- ``listening``, ``inbox``: reconnection of subscriptions, and the buffer for their events.
- ``lifecycle``: checks for use after close or fork.
- ``threads``, ``tasks``: the runtimes for blocking code and for asyncio.
"""
