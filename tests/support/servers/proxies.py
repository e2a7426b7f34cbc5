"""nginx and HAProxy as HTTP/2 proxies in front of etcd, with default settings where possible."""

from __future__ import annotations

import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from support.servers.machine import free_port
from support.servers.plan import skip_missing
from support.wait import until

_NGINX = """\
daemon off;
master_process off;
user root;  # ignored unless root runs it; the default group may not exist
pid pid;
events {{ worker_connections 1024; }}
http {{
    access_log off;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .;
    scgi_temp_path .; uwsgi_temp_path .;
    server {{
        listen 127.0.0.1:{port} {listen};
        {lines}
        location / {{ grpc_pass {upstream}; }}
    }}
}}
"""
_HAPROXY = """\
defaults
  mode http
  timeout connect 5s
  timeout client 60s
  timeout server 60s
listen etcd
  bind 127.0.0.1:{port} {listen}
  {lines}
  server member {upstream} proto h2
"""


class HttpProxy(NamedTuple):
    """A running proxy."""

    port: int
    process: subprocess.Popen[bytes]

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"


@contextmanager
def nginx(upstream: str, lines: str = "", listen: str = "http2") -> Iterator[HttpProxy]:
    """Run nginx in front of ``upstream``, with more ``lines`` in its server block."""
    arguments = ["-p", ".", "-e", "stderr", "-c", "config"]
    with _running("nginx", arguments, _NGINX, upstream=upstream, lines=lines, listen=listen) as it:
        yield it


@contextmanager
def haproxy(upstream: str, lines: str = "", listen: str = "proto h2") -> Iterator[HttpProxy]:
    """Run HAProxy in front of ``upstream``, with more ``lines`` in its listen section."""
    arguments = ["-db", "-f", "config"]
    with _running(
        "haproxy", arguments, _HAPROXY, upstream=upstream, lines=lines, listen=listen
    ) as it:
        yield it


@contextmanager
def _running(name: str, arguments: list[str], config: str, **fields: str) -> Iterator[HttpProxy]:
    program = shutil.which(name) or shutil.which(f"/usr/sbin/{name}")
    command, port = [program or skip_missing(f"{name} is not installed"), *arguments], free_port()

    def listens() -> bool:
        assert process.poll() is None, f"{name} has exited"
        with socket.socket() as sock:
            return sock.connect_ex(("127.0.0.1", port)) == 0

    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "config").write_text(config.format(port=port, **fields), encoding="utf-8")
        with subprocess.Popen(command, cwd=folder) as process:
            try:
                until(listens)
                yield HttpProxy(port, process)
            finally:
                process.kill()
