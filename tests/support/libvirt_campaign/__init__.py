"""A fault-injection campaign on two libvirt daemons; see docs/explanation/campaigns.md."""
