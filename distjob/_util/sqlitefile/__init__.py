"""An SQLite file shared by the processes of one host. The guard and the SQLite backend use it.

`distjob._util.sqlitefile.file.SqliteFile` is the entry point. `namelocks` adds a lock for each name
in the file, and the other modules are helpers.
"""
