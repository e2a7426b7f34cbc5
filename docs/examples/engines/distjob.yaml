history: true  # refuses a `reserve` that arrives after the end of its operation
sqlite: {path: jobs.db}
