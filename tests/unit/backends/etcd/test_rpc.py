"""Checks that rpc.proto, the code generated from it, and etcd's own messages agree.

The code is generated with protoc 4.25. Its output runs with protobuf 3.20.3 to 7 and does not
reject future releases, whereas the output of a newer protoc runs only with its own major version
and the next. To regenerate the code:

    pip install grpcio-tools==1.62.3
    cd backends && python -m grpc_tools.protoc -I. --python_out=. --pyi_out=. distjob_etcd/rpc.proto

Then restore the comments for ruff and mypy in the first lines of both files.
"""

from __future__ import annotations

import re
import subprocess
import sys
import warnings
from importlib.resources import files

import pytest
from google.protobuf.descriptor import Descriptor, FieldDescriptor

from distjob_etcd import rpc_pb2 as rpc
from support.servers.plan import skip_missing

PROTO = files("distjob_etcd").joinpath("rpc.proto").read_text(encoding="utf-8")
TYPES = {
    "int64": FieldDescriptor.TYPE_INT64,
    "uint64": FieldDescriptor.TYPE_UINT64,
    "bool": FieldDescriptor.TYPE_BOOL,
    "bytes": FieldDescriptor.TYPE_BYTES,
    "string": FieldDescriptor.TYPE_STRING,
}

NEWER_FIELDS = {
    "Member isLearner",
    "StatusResponse dbSizeInUse",
    "StatusResponse dbSizeQuota",
    "StatusResponse errors",
    "StatusResponse isLearner",
    "WatchCreateRequest fragment",
    "WatchCreateRequest watch_id",
    "WatchRequest progress_request",
    "WatchResponse fragment",
}
"""Fields that were added to etcd after pyetcd generated its messages."""


def proto_file_fields() -> dict[str, dict[str, tuple[int, str, bool]]]:
    """Return the fields of each message in rpc.proto as (number, type, repeated)."""
    text = re.sub(r"//.*", "", PROTO).replace("{}", "{\n}")
    result = {}
    text = re.sub(r"(?ms)^  enum \w+ \{.*?\}", "", text)
    for name, body in re.findall(r"(?ms)^message (\w+) \{(.*?)^\}", text):
        result[name] = {
            field: (int(number), kind, bool(repeated))
            for repeated, kind, field, number in re.findall(
                r"(?m)^\s+(repeated )?(\w+) (\w+) = (\d+);", body
            )
        }
    return result


def generated_fields() -> dict[str, dict[str, tuple[int, str, bool]]]:
    """Return the fields of each message in the generated code as (number, type, repeated)."""
    return {name: fields(message) for name, message in rpc.DESCRIPTOR.message_types_by_name.items()}


def fields(message: Descriptor) -> dict[str, tuple[int, str, bool]]:
    names = {number: name for name, number in TYPES.items()}
    result = {}
    for field in message.fields:
        inner = field.message_type or field.enum_type
        kind = inner.name if inner is not None else names[field.type]
        # protobuf 7 has removed `label`, and old releases have no `is_repeated`.
        repeated = getattr(field, "is_repeated", None)
        if repeated is None:
            repeated = field.label == FieldDescriptor.LABEL_REPEATED
        result[field.name] = (field.number, kind, repeated)
    return result


def test_generated_code_matches_the_proto_file() -> None:
    assert generated_fields() == proto_file_fields()


@pytest.mark.second_tier
@pytest.mark.dev_extra
def test_fields_match_the_upstream_etcd_messages() -> None:
    """Compares with pyetcd, a fork of python-etcd3, which is imported in a separate process."""
    script = (
        "from pyetcd.etcdrpc import rpc_pb2 as rpc, kv_pb2 as kv\n"
        "for file in (rpc, kv):\n"
        "    for name, message in file.DESCRIPTOR.message_types_by_name.items():\n"
        "        for field in message.fields:\n"
        "            print(name, field.name, field.number, field.type)\n"
    )
    process = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=False
    )
    if process.returncode:
        skip_missing("there is no pyetcd (etcd-sdk-python)")
    upstream = {
        tuple(line.split()[:2]): tuple(line.split()[2:]) for line in process.stdout.split("\n")
    }
    local = {
        (name, field.name): (str(field.number), str(field.type))
        for name, message in rpc.DESCRIPTOR.message_types_by_name.items()
        for field in message.fields
    }
    missing = {" ".join(key) for key in local.keys() - upstream.keys()}
    assert missing <= NEWER_FIELDS
    assert {
        key: number for key, number in local.items() if upstream.get(key, number) != number
    } == {}


def test_generated_code_imports_without_warnings() -> None:
    script = "import distjob_etcd.rpc_pb2 as rpc; rpc.TxnRequest().SerializeToString()"
    command = [sys.executable, "-W", "error", "-c", script]
    subprocess.run(command, check=True, timeout=30)


def test_message_round_trips() -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        put = rpc.PutRequest(key=b"k\0", value=b"\xff", ignore_lease=True)
        txn = rpc.TxnRequest(
            compare=[rpc.Compare(target=rpc.Compare.CREATE, key=b"k", create_revision=0)],
            success=[rpc.RequestOp(request_put=put)],
        )
        assert rpc.TxnRequest.FromString(txn.SerializeToString()) == txn
        assert rpc.KeyValue(mod_revision=1 << 62).mod_revision == 1 << 62
