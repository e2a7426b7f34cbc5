"""The code that runs on a hypervisor. It is used through ``distjob libvirt``, and is not public.

libvirt calls the *launcher*, a shell script, whenever a guest starts or stops. The launcher reads
the *host's settings*, ``distjob.conf``, and runs the *hook*, which maintains the host's claims (see
`distjob.placement`). The hook and the agent need neither libvirt-python nor click.

settings.py     the host's settings, its name and its store
current_settings.py  the same, read again for each of the agent's decisions
identity.py     the machine's fingerprint and its former names
saves.py        refuse the restore of an outdated managed save
outage.py       a request with a time limit, and when a store counts as unreachable
boot.py         recognize a boot, its starts, and a shutdown
pending.py      the starts of a boot that wait for the store or for a job
hook.py         the hook's decisions
launchers.py    which of several copies of the launcher counts
kept_off.py     report the guests whose start was refused or has failed
late_starts.py  repeat the pending starts, for sync
deleted_guests.py  remove the files and records of deleted guests, for sync
guest_xml.py    the hook's reading and marking of a guest's XML
incoming.py     how the hook recognizes the target of a live migration
agent.py        the service that answers the lock driver
resumes.py      the agent's decisions, without I/O
copies.py       what the agent knows about each QEMU process
markers.py      what the lock driver knows about each QEMU process
daemons.py      find and name the libvirt daemons of this machine
processes.py    whether a guest's QEMU process lives, whatever libvirt says
stopped.py      release the claims of ended guests while the daemon is stopped
setup.py        install a host, or remove the installation
plan.py         the comparison of a host's files with the wanted ones, for setup and doctor
units.py        the state of the units in systemd
virconf.py      the syntax of qemu.conf
files.py        the installed files, and their replacement
driver_files.py the files that install the lock driver
probe.py        test the installed hook through libvirt
selinux.py      the labels of new files, and what the policy denies
doctor.py       the checks of ``distjob doctor --host``
data/           the launcher, the lock driver's source and the systemd units
"""
