"""Long calls, such as a migration: monitor their work, and resume or reconcile it after a crash."""
