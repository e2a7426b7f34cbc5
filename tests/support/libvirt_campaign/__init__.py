"""Fault-injection campaigns on libvirt daemons; see run.py and resumes.py."""
