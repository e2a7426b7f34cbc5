"""Clients on a slow, overloaded or frozen store; run.py measures them."""
