"""``distjob run``: run a command only while a job is held.

command.py parses the options and begins the job. execute.py builds the environment and the exit
code. supervise.py starts the watchdog and sends it the lease's deadline. watchdog.py is a separate
process that stops the command in time, even if distjob itself is killed or frozen.
"""
