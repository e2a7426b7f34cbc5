"""Deprecated: use `distjob.testing.contract.faults.Proxy`."""

from distjob.testing.tcp_proxy import Proxy as Proxy  # noqa: PLC0414
