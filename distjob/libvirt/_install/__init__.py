"""`distjob.libvirt.install`: patch libvirt's classes, so that all calls of a process take jobs."""
