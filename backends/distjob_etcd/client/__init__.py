"""A client of etcd that never sends again what may have been applied, and says so.

members.py   one address each: its channel
calls.py     one request, one answer, or how it failed; blocking, and on asyncio
streams.py   the watch stream, and the thread or task that reads it
cluster.py   which member is asked, for how long, with which token, and when the next one is
"""
