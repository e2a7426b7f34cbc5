"""Facts about libvirt that the wrapper, the hook and the command share.

Nothing in this package needs libvirt-python.
"""
