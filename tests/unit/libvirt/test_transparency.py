"""Without a rival, random calls on libvirt's test driver do the same with and without `install`."""

from __future__ import annotations

import inspect
import re
import shutil
from collections.abc import Callable, Iterator
from contextlib import chdir, suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from random import Random
from typing import Any

import pytest

import distjob
from distjob.testing.memory import MemoryServer, MemoryStore
from support.libvirt import DOMAIN
from support.libvirt_install import installed

STEPS = 120
NAMES = ("a", "b", "c")
UUIDS = tuple(f"00000000-0000-0000-0000-00000000000{name}" for name in NAMES)
GUESTS = tuple(DOMAIN % (uuid[-1], f"<uuid>{uuid}</uuid>") for uuid in UUIDS)
ODD_UUIDS = ("", " ", "-", "x", "a/b\x7f", "0" * 31, "0" * 32, "a" * 999, UUIDS[2].upper())
XML = (
    *GUESTS * 6,
    *(DOMAIN % ("c", f"<uuid>{uuid}</uuid>") for uuid in ODD_UUIDS),
    *(DOMAIN % (name, "") for name in ("a", "d", "", "é\t", "n" * 999)),
    *("<domain/>", "<network/>", "<domain>", GUESTS[0] + "<", GUESTS[0] + "\0"),
)
FILES = ("image", "image", "image", "other", "one.xml", "missing/image")
PARAMS = ({}, {"file": "image"}, {"file": 1}, {"dxml": GUESTS[0]})
SNAPSHOTS = tuple(f"<domainsnapshot><name>{name}</name></domainsnapshot>" for name in NAMES)
DEVICES = ("<disk type='file'><source file='/disk'/><target dev='vdb'/></disk>",)
FLAGS = (0, 0, 0, 0, 1, 2, 3, 4, True, 1 << 30)
INVALID = (None, "", "1", "<", "\udc80", b"<a/>", -1, 1 << 70, 1.5, [], {}, ["file"])

# For each method, the usual values of each argument. A string names a list of `World.objects`.
CALLS: dict[str, dict[str, tuple[Any, ...]]] = {
    "virConnect": {
        "lookupByName": (NAMES,),
        "defineXML": (XML,),
        "defineXMLFlags": (XML, (0, 0, 1 << 30)),
        "createXML": (XML, FLAGS),
        "createXMLWithFiles": (XML, ([],), FLAGS),
        "restore": (FILES,),
        "restoreFlags": (FILES, (None, None, *GUESTS), FLAGS),
        "restoreParams": (PARAMS, FLAGS),
        "saveImageDefineXML": (FILES, XML, FLAGS),
    },
    "virDomain": {
        **dict.fromkeys(("create", "destroy", "suspend", "resume", "shutdown"), ()),
        **dict.fromkeys(("undefine", "abortJob", "state"), ()),
        **dict.fromkeys(("createWithFlags", "destroyFlags", "shutdownFlags", "reboot"), (FLAGS,)),
        **dict.fromkeys(("undefineFlags", "managedSave", "managedSaveRemove"), (FLAGS,)),
        **dict.fromkeys(("XMLDesc", "setAutostart", "hostname"), (FLAGS,)),
        **dict.fromkeys(("attachDeviceFlags", "detachDeviceFlags"), (DEVICES, FLAGS)),
        "setVcpusFlags": ((1, 2, 99), FLAGS),
        "setMemoryFlags": ((4096, 8192), FLAGS),
        "setMetadata": ((0, 1), NAMES, (None,), (None,), FLAGS),
        "rename": (NAMES, FLAGS),
        "save": (FILES,),
        "coreDump": (FILES, FLAGS),
        "snapshotCreateXML": (SNAPSHOTS, (0,)),
        "revertToSnapshot": ("virDomainSnapshot", FLAGS),
        "checkpointCreateXML": (("<domaincheckpoint><name>a</name></domaincheckpoint>",), FLAGS),
        "backupBegin": (("<domainbackup/>",), (None,), FLAGS),
        "migrate": ("virConnect", FLAGS),
        "migrateToURI": (("test:///default",), FLAGS),
        "qemuMonitorCommand": (("info status", "stop"), FLAGS),
    },
    "virDomainSnapshot": {"delete": (FLAGS,)},
    "virDomainCheckpoint": {"delete": (FLAGS,)},
}


class World:
    """Two private hosts and a read-only one, and every object that a call has returned."""

    def __init__(self, libvirt: Any, seed: int) -> None:
        self.libvirt, self.random = libvirt, Random(seed)
        Path("one.xml").write_text(f"<node>{GUESTS[0]}{GUESTS[1]}</node>")
        uri = f"test://{Path('one.xml').absolute()}"  # each connection gets its own guests
        self.open = [libvirt.open(uri), libvirt.open(uri), libvirt.openReadOnly(uri)]
        self.objects: dict[str, list[Any]] = {kind: [] for kind in CALLS}
        for conn in (self.open[0], *self.open):
            self.objects["virConnect"].append(conn)
            self.objects["virDomain"] += map(conn.lookupByName, NAMES[:2])
        self.reads: list[tuple[Any, str]] = []

    def run(self) -> Iterator[tuple[str, object]]:
        """Make random calls. Yield each call with its outcome, and at last the definitions."""
        for step in range(STEPS):
            if step == STEPS * 2 // 3:  # its domains keep working
                self.open.pop(self.random.randrange(len(self.open))).close()
            call = self._edit() if self.random.random() < 0.15 else self._call()
            shown = f"{call.func.__name__}{call.args}{call.keywords}"
            yield re.sub(r" at 0x\w+", "", shown), self._outcome(call)
        for dom in self.objects["virDomain"]:
            yield "the final definition", self._outcome(partial(self._describe, dom))
        for conn in self.open:
            yield "the final guests", sorted(map(self._describe, conn.listAllDomains()))

    def _edit(self) -> partial[Any]:
        """Read a definition, and return a call that defines an edit of any earlier read."""
        dom = self.random.choice(self.objects["virDomain"])
        with suppress(self.libvirt.libvirtError):
            self.reads.append((dom.connect(), dom.XMLDesc(self.random.choice((0, 2)))))
        conn, xml = self.random.choice(self.reads[-3:] or [(self.open[0], "")])
        vcpus = f"{self.random.randint(2, 4)}</vcpu>"
        return partial(conn.defineXML, re.sub(r"\d+</vcpu>", vcpus, xml))

    def _call(self) -> partial[Any]:
        random = self.random
        kind, name = random.choice(
            [(kind, name) for kind in CALLS if self.objects[kind] for name in CALLS[kind]]
        )
        args = [random.choice(self.objects[kind])]
        for usual in CALLS[kind][name]:
            values = self.objects[usual] if isinstance(usual, str) else usual
            args.append(random.choice(values if values and random.random() < 0.85 else INVALID))
        owner = import_module("libvirt_qemu") if name.startswith("qemu") else type(args[0])
        function = getattr(owner, name)
        if random.random() < 0.1:
            args = random.choice([args[:-1], [*args, 0], [None, *args[1:]]])
        split = random.choice([len(args), random.randint(0, len(args))])
        names = [*inspect.signature(function).parameters, "limits"]
        keywords = dict(zip(names[split:], args[split:], strict=False))
        return partial(function, *args[:split], **keywords)

    def _outcome(self, call: Callable[[], Any]) -> object:
        try:
            result = call()
        except self.libvirt.libvirtError as error:
            code = error.get_error_code()
            # On a read-only connection, the text may name distjob's read before a defineXML.
            is_denied = code == self.libvirt.VIR_ERR_OPERATION_DENIED
            return type(error), code, "" if is_denied else _stable(str(error))
        except Exception as error:  # noqa: BLE001
            return type(error), str(error)
        if (kind := type(result).__name__) not in self.objects:
            return _stable(repr(result))
        self.objects[kind].append(result)
        name = result.name() if kind == "virDomain" else result.getName()
        return kind, name, self.objects["virConnect"].index(result.connect())

    def _describe(self, dom: Any) -> str:
        definitions = dom.XMLDesc(), dom.XMLDesc(self.libvirt.VIR_DOMAIN_XML_INACTIVE)
        state = dom.state(), dom.isPersistent(), dom.autostart(), sorted(dom.snapshotListNames())
        return _stable(repr((definitions, state)))


def _stable(text: str) -> str:
    """Replace the UUIDs that were chosen at random, and an errno that libvirt has not set."""
    text = re.sub(r"(failed to read .*'): .*", r"\1", text)
    return re.sub(r"\w{8}-\w{4}-4\w{3}-\w{4}-\w{12}", "RANDOM", text)


def outcomes(libvirt: Any, seed: int, folder: Path) -> list[tuple[str, object]]:
    folder.mkdir()
    with chdir(folder):
        found = list(World(libvirt, seed).run())
    shutil.rmtree(folder)
    return found


@pytest.mark.parametrize(
    "seed",
    [*range(5), *(pytest.param(seed, marks=pytest.mark.third_tier) for seed in range(5, 300))],
)
def test_install_changes_no_outcome_and_leaves_no_job(libvirt, seed, tmp_path) -> None:
    plain = outcomes(libvirt, seed, tmp_path / "host")
    with distjob.Client(MemoryStore(MemoryServer()), wait=0, ttl=120) as jobs, installed(jobs):
        under_jobs = outcomes(libvirt, seed, tmp_path / "host")
        for step, (call, expected) in enumerate(plain):
            assert under_jobs[step][1] == expected, f"step {step}: {call}"
        assert not jobs.list()
