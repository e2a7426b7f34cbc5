"""The hook reads any equivalent XML alike, and changes nothing but its mark."""

from __future__ import annotations

from xml.dom import minidom
from xml.etree import ElementTree

import pytest

from distjob.errors import BadRequest
from distjob.hypervisor.guest_xml import NAMESPACE, GuestXML

UUID = "4b1f0c6e-52d1-4c6b-9a57-0f2c7d1e8a33"
MARK = f'<distjob:migration xmlns:distjob="{NAMESPACE}" id="new"/>'
DOMAIN = """<?xml version='1.0'?>
<!-- <uuid>00000000-0000-0000-0000-000000000000</uuid> <metadata> -->
<domain type='kvm' xmlns:qemu='urn:qemu' xmlns:app='urn:app' xmlns:ns0='urn:distjob:migration'>
  <?app keep?>
  <description><![CDATA[é
  <metadata>]]>&#13;</description>
  <sysinfo><uuid>00000000-0000-0000-0000-000000000000</uuid><metadata/></sysinfo>
  <uuid>{uuid}</uuid>
  <qemu:arg value='a&#10;b > "c"'/>
{metadata}</domain>
"""


def domain(metadata: str = "", uuid: str = UUID) -> bytes:
    return DOMAIN.format(metadata=metadata, uuid=uuid).encode()


def with_element_tree(xml: bytes, encoding: str = "utf-8") -> bytes:
    return ElementTree.tostring(ElementTree.fromstring(xml), encoding)


FILTERS = {
    "ElementTree": with_element_tree,
    "Latin-1": lambda xml: with_element_tree(xml, "iso-8859-1"),
    "utf8": lambda xml: xml.replace(b"'1.0'?>", b"'1.0' encoding='utf8'?>"),
    "minidom": lambda xml: minidom.parseString(xml).toprettyxml().encode(),
    "canonical": lambda xml: ElementTree.canonicalize(xml, rewrite_prefixes=False).encode(),
    "one line": lambda xml: xml.replace(b"\n", b""),
    "Windows": lambda xml: xml.decode("utf-8-sig").replace("\n", "\r\n").encode("utf-8-sig"),
}


@pytest.mark.parametrize("rewrite", FILTERS.values(), ids=FILTERS)
@pytest.mark.parametrize("metadata", ["", "<metadata/>", "<metadata><app:a/></metadata>"])
def test_the_uuid_and_the_mark_survive_other_hooks(rewrite, metadata) -> None:
    before = GuestXML(rewrite(domain(metadata)))
    after = GuestXML(rewrite(before.with_mark("new")))
    assert (before.uuid, before.mark, after.uuid, after.mark) == (UUID, "", UUID, "new")


@pytest.mark.parametrize(
    "uuid",
    [
        UUID.upper(),
        f"\n  {UUID}\n",
        UUID.replace("-", ""),
        f"<![CDATA[{UUID}]]>",
        f"&#52;{UUID[1:]}",
    ],
)
def test_every_spelling_of_a_uuid_names_the_same_vm(uuid) -> None:
    assert GuestXML(domain(uuid=uuid)).uuid == UUID


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("", "<metadata>{}</metadata>"),
        ("<metadata a='/>' />", "<metadata a='/>' >{}</metadata>"),
        (
            "<metadata><!-- é --><app:migration/></metadata>",
            "<metadata>{}<!-- é --><app:migration/></metadata>",
        ),
        (
            "<metadata><app:a><unbound:b/></app:a></metadata>",
            "<metadata>{}<app:a><unbound:b/></app:a></metadata>",
        ),
        ("<metadata> <ns0:migration id='old'/>x</metadata>", "<metadata>{} x</metadata>"),
        (
            f"<metadata><migration xmlns='{NAMESPACE}'> </migration >x<ns0:migration/></metadata>",
            "<metadata>{}x</metadata>",
        ),
        ("<metadata/><metadata/>", "<metadata>{}</metadata><metadata/>"),
    ],
)
def test_marking_changes_no_other_byte(before, after) -> None:
    assert GuestXML(domain(before)).with_mark("new") == domain(after.format(MARK))


@pytest.mark.parametrize(
    "element",
    ["<app:migration id='x'/>", "<app:a><ns0:migration id='x'/></app:a>", f"<!--{MARK}-->"],
)
def test_an_element_that_only_resembles_the_mark_is_none(element) -> None:
    assert GuestXML(domain(f"<metadata>{element}</metadata>")).mark == ""


@pytest.mark.parametrize("xml", [b"", b"log line\n" + domain(), domain(uuid="../x"), b"<domain/>"])
def test_xml_without_a_uuid_is_refused(xml) -> None:
    with pytest.raises(BadRequest, match="hooks that run earlier"):
        GuestXML(xml)


def test_an_error_after_the_uuid_prevents_only_the_mark() -> None:
    guest = GuestXML(domain("<title>?</title>").replace(b">?<", b">\xff<"))
    assert guest.uuid == UUID
    with pytest.raises(BadRequest, match="not well-formed"):
        guest.with_mark("new")


@pytest.mark.parametrize(("part", "cause"), [("<a>", "nested"), ("text ", "larger")])
def test_exceeded_limit_after_the_uuid_prevents_only_the_mark(part, cause) -> None:
    guest = GuestXML(domain(part * 2_000_000))
    assert guest.uuid == UUID
    with pytest.raises(BadRequest, match=cause):
        guest.with_mark("new")


def test_only_the_head_of_an_oversized_document_is_read() -> None:
    with pytest.raises(BadRequest, match="larger"):
        GuestXML(domain("<a/>" * 50_000 + "<" * 10_000_000)).with_mark("new")


def test_doctype_with_many_attributes_is_refused() -> None:
    declared = b"".join(b'a%d CDATA "x" ' % number for number in range(101))
    with pytest.raises(BadRequest, match="more than 100 attributes"):
        GuestXML(b"<!DOCTYPE domain [<!ATTLIST a %s>]>%s" % (declared, domain("")))
