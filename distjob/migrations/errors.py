"""The error of a client whose namespace has an old layout."""

from distjob.errors import ConfigError


class NeedsMigration(ConfigError):
    """The client cannot use the namespace until ``distjob migrate`` has run.

    It is no `BackendUnavailable`, because a hook may start guests unchecked during an outage.
    """
