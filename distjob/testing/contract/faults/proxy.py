"""The fault proxy. It is defined outside this package so that campaigns do not need pytest."""

from distjob.testing.tcp_proxy import Proxy as Proxy  # noqa: PLC0414
