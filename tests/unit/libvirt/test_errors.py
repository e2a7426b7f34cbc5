"""Errors are libvirt's too, and a closed connection causes none, through every API."""

from __future__ import annotations

import copy
import pickle
import subprocess
import sys

import pytest

from distjob import JobTimeout
from distjob.worker.failures import Failure


@pytest.fixture
def timeout(env, program):
    with env.jobs.begin(env.vm, "modify", api="resize"), pytest.raises(JobTimeout) as raised:
        program.call(env.raw, "suspend")
    return raised.value


def test_replayed_error_is_a_libvirt_error_only_if_the_original_was(timeout, libvirt):
    restored = Failure.of(timeout).exception()
    assert (type(restored), restored.get_error_code()) == (type(timeout), timeout.get_error_code())
    assert not isinstance(Failure.of(JobTimeout("busy")).exception(), libvirt.libvirtError)


def test_timeout_has_libvirts_class_and_code_also_after_pickling(timeout, env, libvirt):
    for error in (timeout, pickle.loads(pickle.dumps(timeout)), copy.copy(timeout)):
        assert isinstance(error, libvirt.libvirtError)
        assert isinstance(error, JobTimeout)
        assert error.get_error_code() == libvirt.VIR_ERR_OPERATION_TIMEOUT
        assert error.get_error_message() == str(error) == str(timeout)
        assert (type(error).__name__, error.vm) == ("JobTimeout", env.vm)
        assert error.holders[0].api == "resize"


@pytest.mark.second_tier
def test_pickled_error_loads_in_a_process_without_libvirt(env):
    env.configure(wait=0)
    with env.jobs.begin(env.vm, "modify"), pytest.raises(JobTimeout) as raised:
        env.dom.suspend()
    code = (
        "import sys, pickle; sys.modules['libvirt'] = None; print(pickle.load(sys.stdin.buffer).vm)"
    )
    output = subprocess.check_output([sys.executable, "-c", code], input=pickle.dumps(raised.value))
    assert output.decode().strip() == env.vm


def test_error_of_destroy_says_whether_the_guest_was_killed(env, program):
    with env.jobs.begin(env.vm, "modify"), pytest.raises(JobTimeout) as raised:
        program.call(env.raw, "destroy")
    was_killed = not env.raw.isActive()
    assert was_killed == (program.api != "install")
    assert ("killed" in str(raised.value)) == was_killed
    assert ("killed" in raised.value.get_error_message()) == was_killed


def test_domain_works_after_its_connection_is_closed(env, program, libvirt):
    env.conn.close()
    assert "<name>test" in program.call(env.raw, "XMLDesc")
    program.call(env.raw, "destroy")
    assert program.call(env.raw, "create") == 0
    with pytest.raises(libvirt.libvirtError, match="already running"):
        program.call(env.raw, "create")
    snapshot = program.call(env.raw, "snapshotCreateXML", "<domainsnapshot/>")
    program.call(env.raw, "revertToSnapshot", snapshot)
    assert env.jobs.status(env.vm).idle
