"""Stock Debian hypervisors, with systemd, libvirt and distjob's wheel in /opt/distjob.

A `network.Network` is a private network with a Redis. Its hosts are of two kinds:

- `container.Container` boots in seconds, but has no kernel of its own and no confinement.
- `machine.Machine` is emulated. It has Debian's kernel, DHCP, and AppArmor or SELinux.

Both run shell scripts; see `host.Host`. tests/fault/hosts/conftest.py has the fixtures.
"""
