sqlite: {path: "${STATE}/jobs.db"}  # for several hosts: redis: {url: "redis://HOST:6379/0"}
limits: {"*/out": 2, "*/in": 2}
history: true  # keeps the outcomes
