"""An SQLite file shared by the processes of one host. The guard and the SQLite backend use it.

`distjob._util.sqlitefile.file.SqliteFile` is the entry point. The other modules are its helpers.
"""
