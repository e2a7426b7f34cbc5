"""The guide's ``back_up``, on a real guest."""

from __future__ import annotations

import re
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from support.libvirt_lab import TIMEOUT, Lab
from support.wait import until

pytestmark = [pytest.mark.xdist_group("drain"), pytest.mark.timeout(300)]
GUIDE = Path(__file__).parents[3] / "docs/howto/libvirt.md"
PUSH = """<domainbackup><disks><disk name='vda' type='file'><target file='{name}.bak'/>
<driver type='raw'/></disk></disks></domainbackup>"""
ENDLESS = """<domainbackup mode='pull'><server transport='unix' socket='{name}.nbd'/><disks>
<disk name='vda' type='file'><scratch file='{name}.scratch'/></disk></disks></domainbackup>"""


@pytest.fixture
def lab(libvirt_pair):
    with ExitStack() as stack:
        yield Lab(libvirt_pair, "blocking", stack)


@pytest.fixture
def back_up(lab):
    [code] = re.findall(r"```python\n(def back_up[^`]*)```", GUIDE.read_text())
    exec(code, names := {})
    conn = lab.libvirt.open(lab.daemons[0].uri("qemu"))
    return partial(names["back_up"], lab.me.domains.domain(conn.lookupByUUIDString(lab.vm)))


def test_upload_gets_the_whole_backup(lab, back_up):
    lab.name.with_suffix(".raw").write_bytes(data := b"\1" * (1 << 20))
    target, is_whole = lab.name.with_suffix(".bak"), []
    back_up(PUSH.format(name=lab.name), lambda: is_whole.append(target.read_bytes() == data))
    assert is_whole == [True]


def test_aborted_backup_is_not_uploaded(lab, back_up):
    call = lab.pool.submit(back_up, ENDLESS.format(name=lab.name), upload := Mock())
    until(lambda: call.done() or lab.name.with_suffix(".nbd").exists(), TIMEOUT)
    lab.jobs.abort(lab.vm)
    with pytest.raises(lab.libvirt.libvirtError, match="aborted"):
        call.result(TIMEOUT)
    upload.assert_not_called()
