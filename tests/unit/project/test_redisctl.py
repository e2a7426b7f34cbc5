"""`redisctl wait` judges the sentinels' flags.

The test servers do not include Valkey 9.1, so a script replaces redis-cli and prints the flags that
Valkey reported. tests/fault/redis/test_production_procedures.py runs redisctl on real servers.
"""

import os
import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[3] / "deploy/redis/production/redisctl"
REDIS_CLI = r"""#!/bin/sh
instance() { printf 'name\n%s\nflags\n%s\n' "$1" "$2"; }
case $* in
*get-master-addr-by-name*) printf '192.0.2.2\n6379\n' ;;
*"info replication") printf 'slave%s:ip=192.0.2.%s,port=6379,state=online\r\n' 0 1 1 3 ;;
*"sentinel master distjob") instance distjob "$PRIMARY" ;;
*"sentinel replicas distjob") instance 192.0.2.1:6379 slave && instance 192.0.2.3:6379 slave ;;
*"sentinel sentinels distjob") instance first "$SENTINEL" && instance second "$SENTINEL" ;;
esac
"""


@pytest.mark.parametrize(
    ("primary", "sentinel", "is_ready"),
    [
        ("master", "sentinel", True),
        ("master", "sentinel,master_down", True),  # Valkey 9.1 after a failover
        ("master", "s_down,sentinel,master_down", False),
        ("master", "sentinel,disconnected,master_down", False),
        ("s_down,master", "sentinel,master_down", False),
    ],
)
def test_wait_ignores_an_old_vote_but_no_failure(primary, sentinel, is_ready, tmp_path):
    (tmp_path / "redis-cli").write_text(REDIS_CLI)
    (tmp_path / "redis-cli").chmod(0o755)
    (tmp_path / "admin.password").write_text("password\n")
    script = SCRIPT.read_text().replace("+ 120", "+ 0")  # the replies never change, so try once
    script = script.replace("cd /data", f"cd {tmp_path}").replace("/run/secrets", str(tmp_path))
    variables = {
        "PATH": f"{tmp_path}:{os.environ['PATH']}",
        "ADDRESS": "192.0.2.1",
        "ADDRESSES": "192.0.2.1 192.0.2.2 192.0.2.3",
        "PRIMARY": primary,
        "SENTINEL": sentinel,
    }
    done = subprocess.run(
        ["sh", "-c", script, "redisctl", "wait"],
        env=variables, capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert done.returncode == (0 if is_ready else 1), done.stderr
    assert is_ready or "does not reach all servers and sentinels" in done.stderr
