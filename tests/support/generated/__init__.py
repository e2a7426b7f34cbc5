"""Generate handlers, disturb their jobs, and compare the results with plain Python.

handlers.py  the statements of a handler, and their generator
jobs.py      carry out a handler in workers that are stopped, killed and replaced
oracle.py    run the same handler without a worker, and judge the job
"""
