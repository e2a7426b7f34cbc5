"""Fault-injection campaigns: real worker processes on a real store, checked afterwards.

Workers run random operations and record them in journals. Meanwhile, the campaign kills and stops
workers and servers, and disrupts the network between them. Then it checks the journals::

    campaign = Campaign(target, folder, seed=1)
    outcome = check(folder, campaign.run(600.0))

The public modules are `target` (the store under test), `run` (the campaign) and `outcome` (the
results). `limits` is a second campaign, for concurrency limits and shared locks.

The main check is linearizability (Herlihy and Wing): each operation must appear to take effect at
one instant between its call and its return. An operation with an unknown outcome may take effect at
any instant after its call, or never.
"""
