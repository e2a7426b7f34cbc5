"""Calls whose guest cannot be identified, and programs that mock, wrap or subclass libvirt."""

from __future__ import annotations

import enum
from importlib import import_module
from unittest import mock

import pytest

from distjob import BadRequest, JobTimeout
from support.libvirt import DOMAIN
from support.libvirt_install import installed


@pytest.mark.parametrize("method", ["defineXML", "createXML"])
def test_malformed_xml_has_libvirts_code(program, libvirt, method):
    with pytest.raises(libvirt.libvirtError) as raised:
        program.on_connection(method, "<domain><name></domain>")
    assert raised.value.get_error_code() == libvirt.VIR_ERR_XML_DETAIL


def test_end_tag_in_another_encoding_is_followed_by_malformed_xml(env, libvirt):
    xml = "<?xml version='1.0' encoding='UTF-7'?><domain></domain+AD4-"
    define = mock.patch("libvirtmod.virDomainDefineXML", return_value=None)
    with installed(env.jobs), define as sent, pytest.raises(libvirt.libvirtError):
        env.conn.defineXML(xml)
    assert sent.call_args.args[1].startswith(f"{xml}\n<")


def test_xml_that_only_libvirt_can_read_defines_no_guest(env, libvirt):
    xml = DOMAIN % ("new", "<\N{SNAKE}/>")
    env.conn.defineXML(xml).undefine()
    with installed(env.jobs), pytest.raises(libvirt.libvirtError, match="distjob cannot read"):
        env.conn.defineXML(xml)
    assert env.conn.listDefinedDomains() == []


def test_image_that_appears_after_the_read_is_not_restored(env, program, libvirt, tmp_path):
    env.raw.save(str(tmp_path / "partial"))
    read = env.conn.saveImageGetXMLDesc

    def read_too_early(path):
        try:
            return read(path)
        finally:
            (tmp_path / "partial").rename(path)

    env.conn.saveImageGetXMLDesc = read_too_early
    with pytest.raises(libvirt.libvirtError, match="image': No such file"):
        program.on_connection("restore", str(tmp_path / "image"))
    assert not env.raw.isActive()


def test_unreadable_image_in_parameters_does_not_reach_libvirt(env, program, libvirt):
    with (
        mock.patch("libvirtmod.virDomainRestoreParams") as restore,  # the test driver has none
        pytest.raises(libvirt.libvirtError, match="No such file"),
    ):
        program.on_connection("restoreParams", {"file": "missing"})
    assert restore.call_args.args[1] != {"file": "missing"}


def test_flags_may_be_of_any_integer_type(env, program):
    flags = enum.Enum("Flags", {"CONFIG": 2}, type=int)
    assert program.call(env.raw, "setVcpusFlags", 1, flags.CONFIG) == 0


def test_mock_of_a_domain_takes_no_job(env):
    with installed(env.jobs), mock.patch("libvirtmod_qemu.virDomainQemuMonitorCommand") as command:
        result = import_module("libvirt_qemu").qemuMonitorCommand(mock.Mock(), "stop", 0)
    assert (result, env.pop_begun_jobs()) == (command.return_value, [])


def test_programs_own_proxy_of_a_domain_takes_its_job(env, libvirt):
    class Proxy:
        def __getattr__(self, name):
            return getattr(env.raw, name)

    with installed(env.jobs), pytest.raises(libvirt.libvirtError, match="not supported"):
        import_module("libvirt_qemu").qemuMonitorCommand(Proxy(), "stop", 0)
    assert env.pop_begun_jobs() == ["modify"]


@pytest.mark.parametrize("autospec", [False, True])
def test_wrapper_of_a_patched_method_is_called_once(env, libvirt, autospec):
    with installed(env.jobs):
        patched = libvirt.virDomain.suspend
        options = {"autospec": autospec, "side_effect": lambda *_: patched(env.raw)}
        with mock.patch.object(libvirt.virDomain, "suspend", **options) as wrapper:
            assert env.raw.suspend() == 0
    assert (wrapper.call_count, env.pop_begun_jobs()) == (1, ["suspend"])


def test_method_of_a_subclass_may_have_another_signature(env, libvirt):
    class Connection(libvirt.virConnect):
        def defineXML(self, *, name):  # noqa: N802
            return super().defineXML(DOMAIN % (name, ""))

    env.conn.__class__ = Connection
    with installed(env.jobs):
        assert env.conn.defineXML(name="new").name() == "new"
    assert env.pop_begun_jobs() == ["modify"]


def test_revert_through_another_domain_does_not_bypass_the_job(env, program):
    snapshot = env.raw.snapshotCreateXML("<domainsnapshot/>")
    other = env.conn.defineXML(DOMAIN % ("other", ""))
    refusal = JobTimeout if program.api == "install" else BadRequest
    with env.jobs.begin(env.vm, "modify"), pytest.raises(refusal, match=env.vm):
        program.call(other, "revertToSnapshot", snapshot)
