"""The implementation of ``distjob bench``, which measures what distjob costs on a store.

Each measure (a benchmark in `measures`) compares distjob with a baseline from the same run, usually
plain writes to the store (`baselines`). Some measures also include the locks of other libraries
(`locks`). The entry point is `distjob.bench.run.run`.

docs/development/benchmarks.md explains the method and the output.
"""
