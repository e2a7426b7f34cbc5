"""The stored form of a job's labels, in ``more``, the extension field of its request."""

from __future__ import annotations

import msgspec
import pytest

from distjob.rules.labels import decode_labels, encode_labels
from distjob.rules.ticket import JobFields


def test_request_without_labels_stores_nothing_for_them() -> None:
    assert msgspec.json.encode(JobFields("api", more=encode_labels({}))) == b'{"api":"api"}'


@pytest.mark.parametrize("more", [b"[1]", b'{"labels":{"a":1}}', b'{"other":1}'])
def test_extension_data_of_another_shape_has_no_labels(more: bytes) -> None:
    assert decode_labels(msgspec.Raw(more)) == {}
