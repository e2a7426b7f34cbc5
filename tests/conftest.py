"""Load the plugins and fixtures that all tests share."""

pytest_plugins = (
    "book",
    "certificates",
    "compiled",
    "ends",
    "late",
    "pool",
    "servers",
    "serving",
    "spread",
    "stores",
    "tiers",
    "two_worlds",
)
