"""``limits=`` on the calls and blocks of both libvirt wrappers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from distjob import BadRequest, JobTimeout
from support.libvirt import DOMAIN, LibvirtEnv
from support.wrappers import APIS, Controller

LIMITS = {"host/work": 1}


@pytest.fixture(params=APIS)
def controller(request: pytest.FixtureRequest, env: LibvirtEnv) -> Iterator[Controller]:
    with closing(Controller(request.param, env.server)) as controller:
        controller.domains._settings.wait = 0
        yield controller


def test_call_is_made_only_with_a_permit(
    env: LibvirtEnv, controller: Controller, tmp_path: Path
) -> None:
    dom, file = controller.domains.domain(env.raw), tmp_path / "image"
    calls = (
        lambda: dom.suspend(limits=LIMITS),
        lambda: dom.save(str(file), limits=LIMITS),
        lambda: controller.domains.createXML(env.conn, DOMAIN % ("new", ""), limits=LIMITS),
    )
    with env.jobs.acquire("host/work"):
        for call in calls:
            with pytest.raises(JobTimeout, match="resource 'host/work'"):
                controller.do(call())
    assert (file.exists(), env.conn.numOfDomains()) == (False, 1)
    for call in calls:
        controller.do(call())
    controller.do(controller.domains.restore(env.conn, str(file), limits=LIMITS))
    assert (env.conn.numOfDomains(), env.jobs.resources()) == (2, [])


def test_permits_of_a_block_pass_to_its_adopter(env: LibvirtEnv, controller: Controller) -> None:
    dom = controller.domains.domain(env.raw)
    with controller.block(dom.job("maintenance", limits=LIMITS)) as held:
        controller.do(dom.suspend())
        controller.do(held.lease.detach())
    with env.dom.adopt("maintenance"):
        [permit] = env.jobs.resource("host/work").holders
        assert (permit.vms, permit.left) == ((env.vm,), None)
    assert env.jobs.resources() == []


def test_call_without_a_job_of_its_own_refuses_limits(
    env: LibvirtEnv, controller: Controller
) -> None:
    dom = controller.domains.domain(env.raw)

    def refused(method: str) -> None:
        with pytest.raises(BadRequest, match="cannot take limits="):
            controller.do(getattr(dom, method)(limits=LIMITS))

    refused("info")
    refused("destroy")
    for job in ("modify", "maintenance"):
        with controller.block(dom.job(job)):
            refused("suspend")
    assert env.raw.state()[0] == 1  # running


def test_block_of_a_lease_is_entered_only_with_a_permit(
    env: LibvirtEnv, controller: Controller
) -> None:
    dom = controller.domains.domain(env.raw)
    with (
        env.jobs.acquire("host/work"),
        controller.block(controller.jobs.begin_async(env.vm, "dump")) as lease,
        pytest.raises(JobTimeout, match="resource 'host/work'"),
        controller.block(dom.job(lease, limits=LIMITS)),
    ):
        pass
