sqlite: {path: jobs.db}
