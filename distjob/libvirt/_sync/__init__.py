"""``distjob libvirt sync``: make a host's claims and markers agree with its libvirt daemon."""
