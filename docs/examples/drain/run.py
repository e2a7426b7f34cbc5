"""Run two replicas of service.py, with two private libvirt daemons and tiny guests, until Ctrl-C.

Usage: python run.py [PORT PORT]

Everything is kept in a temporary folder. The store is SQLite, and the daemons have no hook.
"""

import json
import os
import pwd
import signal
import subprocess
import sys
import tempfile
import time
import uuid
from contextlib import ExitStack, suppress
from pathlib import Path

import libvirt

GUESTS = 6
GUEST = """<domain type='qemu' xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'>
<name>web-{number}</name><memory unit='MiB'>64</memory><vcpu>1</vcpu>
<os><type arch='x86_64' machine='pc'>hvm</type></os>
<devices><controller type='usb' model='none'/><memballoon model='none'/></devices>
<qemu:commandline><qemu:arg value='-device'/>
<qemu:arg value='loader,file={memory},addr=0x1000000,force-raw=on'/></qemu:commandline></domain>"""
SETTINGS = {"limits": {"*/out": 2, "*/in": 2}}


def start(stack: ExitStack, command: list, **options: object) -> subprocess.Popen:
    # In its own session, the process gets no Ctrl-C, and so is stopped in the right order.
    process = subprocess.Popen(command, start_new_session=True, **options)  # noqa: S603
    stack.enter_context(process)
    stack.callback(process.terminate)
    return process


def start_daemon(stack: ExitStack, home: Path, first_port: int) -> str:
    """Start a libvirt daemon that has only the QEMU driver, and return its URI."""
    for folder in ("drivers", "config/libvirt"):
        (home / folder).mkdir(parents=True)
    drivers = Path("/usr").glob("lib*/**/libvirt/connection-driver/libvirt_driver_qemu.so")
    driver = next(drivers, None) or sys.exit("install libvirt-daemon-driver-qemu")
    (home / "drivers" / driver.name).symlink_to(driver)
    (home / "libvirtd.conf").write_text(
        f'unix_sock_dir="{home}"\nauth_unix_rw="none"\nhost_uuid="{uuid.uuid4()}"\n'
        f'log_outputs="3:file:{home}/log"\n'
    )
    (home / "config/libvirt/qemu.conf").write_text(
        'security_driver="none"\nstdio_handler="file"\n'
        f"migration_port_min={first_port}\nmigration_port_max={first_port + 15}\n"
    )
    user = {}
    if os.geteuid() == 0:  # as root, the daemon would use the system's folders
        nobody = pwd.getpwnam("nobody")
        user = {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
        for path in (home, *home.rglob("*")):
            os.chown(path, nobody.pw_uid, nobody.pw_gid, follow_symlinks=False)
    env = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "HOME": home, "XDG_RUNTIME_DIR": home}
    env |= {"XDG_CONFIG_HOME": home / "config", "XDG_CACHE_HOME": home / "cache"}
    env |= {"LIBVIRT_DRIVER_DIR": home / "drivers"}
    command = ["libvirtd", "-f", home / "libvirtd.conf", "-p", home / "pid"]
    daemon = start(stack, command, env=env, cwd=home, **user)
    uri = f"qemu+unix:///session?socket={home}/libvirt-sock"
    while daemon.poll() is None:
        with suppress(libvirt.libvirtError):
            stack.callback(destroy_guests, libvirt.open(uri))
            return uri
        time.sleep(0.2)
    sys.exit("libvirtd has failed to start")


def destroy_guests(conn: libvirt.virConnect) -> None:
    for guest in conn.listAllDomains(libvirt.VIR_CONNECT_LIST_DOMAINS_ACTIVE):
        with suppress(libvirt.libvirtError):  # it has just migrated
            guest.destroy()


def main(stack: ExitStack, ports: list[str]) -> None:
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="drain-")))
    folder.chmod(0o755)
    (memory := folder / "memory").write_bytes(b"\1" * (20 << 20))  # 10 s at 2 MiB/s
    memory.chmod(0o644)
    params = {"migrate_uri": "tcp:127.0.0.1", "listen_address": "127.0.0.1", "bandwidth": 2}
    hosts = {
        name: {"uri": start_daemon(stack, folder / name, port), "params": params}
        for name, port in (("host-a", 49216), ("host-b", 49232))
    }
    conn = libvirt.open(hosts["host-a"]["uri"])
    for number in range(1, GUESTS + 1):
        conn.defineXML(GUEST.format(number=number, memory=memory)).create()
    config = folder / "distjob.json"
    config.write_text(json.dumps(SETTINGS | {"sqlite": {"path": str(folder / "jobs.db")}}))
    env = os.environ | {"DISTJOB_CONFIG": str(config), "DRAIN_HOSTS": json.dumps(hosts)}
    uvicorn = [sys.executable, "-m", "uvicorn", "--app-dir", Path(__file__).parent, "service:app"]
    replicas = [start(stack, [*uvicorn, "--port", port], env=env) for port in ports]
    print(f"Watch the jobs with: distjob ls --watch --config {config}", flush=True)
    for replica in replicas:
        replica.wait()


if __name__ == "__main__":
    os.environ["LIBVIRT_AUTOSTART"] = "0"
    libvirt.registerErrorHandler(lambda *_: None, None)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with suppress(KeyboardInterrupt), ExitStack() as resources:
        main(resources, sys.argv[1:] or ["8001", "8002"])
