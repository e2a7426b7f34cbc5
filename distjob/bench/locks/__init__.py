"""Adapters that give distjob's jobs and other libraries' locks one common interface.

`lock` defines the interface, and `registry` lists the locks for each backend. A library is imported
only when its lock is opened, so a missing library does not affect the others.
"""
