"""What all backends share; for authors of one. Begin with `source.py`.

source.py               what an author writes: `Source`, `Feed`, `Fault`
world.py                how a source waits: in threads.py, in tasks.py; simulated: distjob.testing
opened.py               a source, opened: the store that a client uses; what a fault is to a caller
listening.py inbox.py   feeds kept open; what has come by them
settling.py             which commits were overtaken by a settling
appending.py            how a line is put behind a value
identity.py             the identity of a namespace, and which store a client accepts
migration.py            types for migrating a namespace of distjob 0.1.0
life.py                 whether a store may be used
transport.py            what settings have in common: secrets, TLS files
sections.py             how they are checked, hosts and URLs taken apart
findings.py             what `distjob doctor` is told of a server
greenlets.py            processes whose threads are greenlets, and which stores can't work there
"""
