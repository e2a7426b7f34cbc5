"""Load the plugins and fixtures that all tests share."""

# A plugin comes before those that import it, or pytest cannot rewrite its assertions.
pytest_plugins = (
    "support.plugins.bytecode_cache",
    "support.plugins.processes",
    "support.plugins.reruns",
    "support.plugins.results",
    "support.plugins.seeds",
    "support.fixtures.clock",
    "support.fixtures.concurrency",
    "support.fixtures.databases",
    "support.fixtures.pool",
    "support.fixtures.telemetry",
    "support.fixtures.tls",
    "support.servers",
    "support.fixtures.hosts",
    "support.fixtures.serve",
    "support.fixtures.stores",
    "support.plugins.xdist_groups",
    "support.plugins.tiers",
    "support.plugins.isolation",
    "support.plugins.summary",
)
