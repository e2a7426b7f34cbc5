"""The measures of ``distjob bench``, one in each module.

Each module has a function ``comparisons(bench)`` that returns one `Comparison` for each case. That
function only builds samplers. Clients and processes are created when a sampler first runs.
"""
