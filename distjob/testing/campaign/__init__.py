"""Campaigns: real processes on a real store, both hurt all the time; then all is judged.

    run.py       `Campaign`: starts players, hurts them and the servers, and lets all come to rest
    ground.py    `Ground`: the store, and what can be done to it; links.py: the network in between
    player.py    one process: random operations; journal.py: written down as they begin and end
    register.py  what is behind a guard: a value that holders read, then write as one more
    logs.py      what players have written, as operations of the model
    model.py     the rules for one VM in sequence
    search.py    looks for an order in which they explain a history
    judge.py     a whole history, in parts if need be; a violation, made small
    overlap.py   two leases for one slot that were valid together, also around a fail-over
    outcome.py   `judged`: all that was found; report.py: as a page

    campaign = Campaign(ground, folder, seed=1)
    outcome = judged(folder, campaign.run(600.0))

An operation takes effect at one moment between its call and its return; one whose outcome nobody
knows, at some moment after its call or never (linearizability, as Herlihy and Wing have it).
"""
