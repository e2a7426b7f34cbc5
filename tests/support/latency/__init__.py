"""Stores behind a network and a disk with latency; `make latency` measures them (see run.py)."""
