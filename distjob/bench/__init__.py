"""What distjob costs on a store, beside yardsticks that are measured in the same run.

``distjob bench`` runs it; docs/explanation/benchmarks.md says how to read what it prints.

    run.py         a run: begin here
    measures/      what is measured, one file each; yardsticks/  beside what, by store
    locks/         distjob's jobs and the locks of others, all used in one way
    contest.py     several who take turns; figures.py  what comes of it, as data
    bench.py       what the measures of a run share
    crew.py        processes that take part, and their end; loops.py  an event loop in a thread
    line.py        sessions that wait for one VM; counting.py  what they ask of the store
    turns.py       who had a job when, and how fair that was
    tables.py plot.py here.py    how it is shown, and where it was
"""
