"""Placements: the hosts on which a process of each VM exists.

rules.py        claims and their stored format, as pure functions
tokens.py       which copy of a guest may run, as pure functions
machines.py     which claims belong to a machine, as pure functions
saves.py        whether a guest has run since a managed save
protocol.py     read and change placements
index.py        find the placements of a host, or of a guest's name
host.py         a host's changes to its own claims, for the libvirt hook and ``sync``
names.py        find a VM by its name in libvirt
virsh.py        ask the local libvirt for such a name
twins.py        which VMs a command uses when it is given such a name
twin_jobs.py    treat the jobs on that name and on the guest's UUID as one
"""
