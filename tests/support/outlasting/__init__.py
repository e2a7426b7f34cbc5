"""Interrupt the manual's examples in the middle of their work, and check one rule.

    Nothing of the first holder's work happens after the second holder has its job.

The example runs in its own process, and its work pauses inside the job. A second controller waits
for the VM, and the example is interrupted. The second controller looks at the work as soon as it
has its job. The test looks again when the work has certainly ended, and the two must be equal.

Each case also has a careless form. The two must differ for it, unless distjob itself keeps the job.

    probe.py   pauses the work, in the example's process
    cases.py   the table: one class for each example
"""
