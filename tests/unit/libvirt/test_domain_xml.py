"""A caller's XML is read as libvirt reads it, and an added UUID changes no outcome."""

from __future__ import annotations

import tracemalloc
from importlib import import_module

import pytest

from distjob import BadRequest
from support.libvirt import DOMAIN

UUID, SECOND = "0d8f0c2e-5f3b-4d0c-9b7e-5a4f1a3c9d10", "1d8f0c2e-5f3b-4d0c-9b7e-5a4f1a3c9d11"
VALIDATE = 1


@pytest.fixture
def domain_xml(libvirt):
    return import_module("distjob.libvirt._calls.domain_xml")


def domain(body="", doctype="", name="new"):
    return (doctype and f"<!DOCTYPE domain [{doctype}]>") + DOMAIN % (name, body)


def sysinfo(uuid, kind="smbios"):
    return f"<sysinfo type='{kind}'><system><entry name='uuid'>{uuid}</entry></system></sysinfo>"


def entities(levels, width):
    nested = (f"<!ENTITY e{level + 1} '{f'&e{level};' * width}'>" for level in range(levels))
    return domain(f"<a b='&e{levels};'/>", "<!ENTITY e0 'x'>" + "".join(nested))


def outcome(libvirt, conn, xml, flags=0):
    """Return libvirt's error code, or the domain's UUID and name."""
    try:
        defined = conn.defineXMLFlags(xml, flags)
    except libvirt.libvirtError as error:
        return error.get_error_code()
    defined.undefine()
    return defined.UUIDString(), defined.name()


SPELLINGS = {
    "empty": "",
    "only a comment": " <!-- none --> ",
    "comment": f"{UUID[:3]}<!-- c -->{UUID[3:]}",
    "CDATA": f"<![CDATA[{UUID[:3]}]]> <![CDATA[{UUID[3:]}]]>",
    "child": f"<a>{UUID}</a>",
    "spaces": f"\n--{UUID.upper().replace('-', ' ')}\t",
}
READABLE = {
    **{f"uuid: {key}": domain(f"<uuid>{text}</uuid>") for key, text in SPELLINGS.items()},
    **{f"sysinfo: {key}": domain(sysinfo(text)) for key, text in SPELLINGS.items()},
    "BOM": "\ufeff" + domain(name="größe"),
    "encoding": "<?xml version='1.0' encoding='Shift_JIS'?>" + domain(),
    "name in CDATA": domain(name="\n <![CDATA[a b]]>\n"),
    "second uuid": domain(f"<uuid/><uuid>{UUID}</uuid>"),
    "second sysinfo": domain(sysinfo(UUID) + sysinfo(SECOND)),
    "second system": domain(sysinfo(UUID).replace("<system>", "<system/><system>")),
    "other sysinfo": domain(sysinfo(UUID, "fwcfg")),
    "namespace": domain(f"<uuid xmlns='urn:x'>{UUID}</uuid><uuid xmlns=''>{SECOND}</uuid>"),
    "namespace of the root": domain().replace("<domain", "<domain xmlns='urn:x'"),
    "unbound prefix": domain(f"<x:uuid>{UUID}</x:uuid>"),
    "entity": domain("<uuid>&u;</uuid>", f"<!ENTITY u '{UUID}'>"),
    "element in an entity": domain("&u;", f"<!ENTITY u '<uuid>{UUID}</uuid>'>"),
    "parameter entity": domain("<uuid>&u;</uuid>", f"<!ENTITY % p \"<!ENTITY u '{UUID}'>\">%p;"),
    "default attribute": domain(
        sysinfo(UUID).replace(" name='uuid'", ""), "<!ATTLIST entry name CDATA 'uuid'>"
    ),
    "deepest": domain("<a>" * 256 + "</a>" * 256),
    "longest name": domain(f"<x:{'a' * 50_000}/>"),
    "empty root": "<domain/>",
}


@pytest.mark.parametrize("xml", READABLE.values(), ids=READABLE)
def test_identity_and_outcome_are_libvirts(env, libvirt, domain_xml, xml):
    sent = domain_xml.with_uuid(xml)
    identity = domain_xml.identity_of(sent)
    assert identity.uuid
    for flags in (0, VALIDATE):
        expected = outcome(libvirt, env.conn, xml, flags)
        if isinstance(expected, tuple):
            is_random = {expected[0], identity.uuid}.isdisjoint({UUID, SECOND})
            expected = (identity.uuid, expected[1]) if is_random else expected
            assert identity == expected
        assert outcome(libvirt, env.conn, sent, flags) == expected


@pytest.mark.parametrize("text", [" ", "-", "../x", f"{UUID}-", f"0-{UUID[1:]}", f"\xa0{UUID}"])
def test_invalid_uuid_names_no_vm(env, libvirt, domain_xml, text):
    for xml in (domain(f"<uuid>{text}</uuid>"), domain(sysinfo(text))):
        assert isinstance(outcome(libvirt, env.conn, xml), int)
        with pytest.raises(BadRequest, match="not a valid UUID"):
            domain_xml.with_uuid(xml)


BEYOND_LIMITS = {
    "elements are nested": lambda: domain("<a>" * 257 + "</a>" * 257),
    "name is longer": lambda: domain(f"<a {'a' * 50_001}=''/>"),
    "larger than": lambda: domain(f"<a b='{'a' * 10_000_001}'/>"),
    "may expand": lambda: entities(9, 10),
    "entities are nested": lambda: entities(41, 1),
    "before its declaration": lambda: domain("&a;", "<!ENTITY a '&b;'><!ENTITY b '&a;'>"),
}


@pytest.mark.parametrize("cause", BEYOND_LIMITS)
def test_xml_beyond_libvirts_limits_is_refused_in_little_memory(env, libvirt, domain_xml, cause):
    xml = BEYOND_LIMITS[cause]()
    assert isinstance(outcome(libvirt, env.conn, xml), int)
    tracemalloc.start()
    try:
        with pytest.raises(BadRequest, match=cause):
            domain_xml.with_uuid(xml)
        assert tracemalloc.get_traced_memory()[1] < 2_000_000
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    "xml",
    [domain(doctype="<!ATTLIST uuid xmlns CDATA 'urn:x'>"), domain().encode("utf-16-le").decode()],
    ids=["default namespace", "UTF-16"],
)
def test_xml_that_would_be_misread_is_refused(domain_xml, xml):
    with pytest.raises(BadRequest):
        domain_xml.with_uuid(xml)
