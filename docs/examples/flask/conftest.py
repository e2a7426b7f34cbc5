from socket import create_server
from subprocess import Popen

import pytest


@pytest.fixture
def port(distjob_store, tmp_path, monkeypatch):
    monkeypatch.setenv("DISKS", str(tmp_path))
    command = ["gunicorn", "--preload", "-w2", "--bind=fd://0", "--no-control-socket", "app:app"]
    with create_server(("127.0.0.1", 0)) as listener, Popen(command, stdin=listener) as server:
        yield listener.getsockname()[1]
        server.terminate()
