"""Drivers that run the protocol's operations with real I/O.

An operation in `distjob.protocol` is a generator that yields effects, such as "commit this record"
or "wait one second". A driver performs each effect and sends the result back to the generator.
`blocking` does this in threads and `aio` on an asyncio event loop; `common` has the code that they
share. `arguments` validates the arguments of client calls and builds the operations.
"""
