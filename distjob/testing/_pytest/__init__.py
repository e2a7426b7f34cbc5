"""The pytest plugin, which gives each test of a program its own store.

    _distjob_pytest.py  the option and the fixtures; the wheel installs it as a top-level module
    store.py            `StoreFixture`, the value of the fixture ``distjob_store``
    clients.py          points a program's global clients at the test's store
    children.py         passes that store to the test's child processes
    routes.py           one test's route to its store, which an outage cuts
    session.py          prepares each server once for each pytest process
    servers.py          a server's URL, and the namespaces that the tests use on it
    cleanup.py          deletes those namespaces
    containers.py       starts the servers of compose.yaml with pytest-docker

docs/howto/testing.md is the guide.
"""
