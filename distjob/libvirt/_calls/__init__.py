"""Decide which jobs a libvirt call needs, and check its arguments and errors."""
