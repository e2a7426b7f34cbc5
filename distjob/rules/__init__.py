"""The locking rules, as pure functions on the record of one VM.

Nothing in this package does I/O, reads a clock, or uses threads or random numbers. Start with
`record.py`: it defines the record, and decides which request is granted and which one waits.
`jobs.py` and `ticket.py` define the data types, and `codec.py` the stored format.
"""
