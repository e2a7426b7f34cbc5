sqlite: {path: jobs.db}  # for several hosts, use a server: see docs/howto/quickstart.md
limits: {"*/out": 2, "*/in": 2}
