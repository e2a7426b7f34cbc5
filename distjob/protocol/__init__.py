"""Every operation of a client as a generator of effects: it does no IO and knows no driver.

effects.py      what may be asked of the world
state.py        the state that a client's operations share; parts.py: what it is made of
holdings.py     what is held, and who must be told of it; limits.py: for how long, at most
change.py tries.py    the loop that every change of a record goes through; what follows if it fails
begin.py waiting.py   asking for a job, and waiting in line
held.py owner.py      what a holder, and an async job's owner, does with it
outside.py look.py    what may be done to others' jobs; looking without a job
heart.py hands.py     renewal; what else is done in the background
hearing.py lately.py  what the store sends by itself; what was told a moment ago is not asked for
turns.py        operations of one client don't collide
refusing.py telling.py   what is said of a begin that is not granted, and to the hooks of each
closing.py beside.py  the end of a client; many small operations at a time
leaving.py sharing.py   taking tickets out of a record; one operation does it for many
many.py         jobs of several VMs, all or none
recovery.py     held jobs are verified after the store may have lost writes
sweep.py        what dead controllers have left
"""
