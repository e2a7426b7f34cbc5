"""Name lookups, dialing and TLS, for the backends that connect to servers."""
