"""Invariant checkers for simulation runs. `invariants` lists the invariants and is the entry point.

Checkers only observe. They draw no random numbers and do not change the store or the clients.
"""
