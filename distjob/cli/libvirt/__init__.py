"""``distjob libvirt``: the commands for libvirt hosts and libvirt programs.

command.py has the group and its small subcommands. agent.py, exec.py and setup.py each have one
subcommand. reach.py recognizes the programs that ``exec`` cannot protect.
"""
