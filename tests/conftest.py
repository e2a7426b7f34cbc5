"""Load the plugins and fixtures that all tests share."""

pytest_plugins = (
    "support.fixtures.concurrency",
    "support.fixtures.pool",
    "support.fixtures.serve",
    "support.fixtures.stores",
    "support.fixtures.telemetry",
    "support.fixtures.tls",
    "support.plugins.bytecode_cache",
    "support.plugins.processes",
    "support.plugins.reruns",
    "support.plugins.tiers",
    "support.plugins.xdist_groups",
    "support.servers",
)
