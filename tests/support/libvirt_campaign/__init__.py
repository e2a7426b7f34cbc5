"""A fault-injection campaign on two libvirt daemons; see docs/development/campaigns.md."""
