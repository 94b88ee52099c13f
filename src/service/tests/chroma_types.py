"""Compares our ``LogService`` definition with the one in Chroma's ``chroma-types`` crate.

    pytest src/service/tests/chroma_types.py

Requires ``grpcio-tools`` and downloads the crate from crates.io.
"""

import subprocess
import urllib.request
from pathlib import Path
from typing import Any

import grpc_tools
import pytest
from google.protobuf.descriptor_pb2 import EnumDescriptorProto, FileDescriptorSet
from grpc_tools import protoc

CRATE = "chroma-types-0.15.0"
PROTO = Path(__file__).parents[2] / "proto" / "proto"
# Optional fields that are newer than this release of the crate.
NEWER_FIELDS = {"condition", "first_inserted_record_offset"}


@pytest.fixture
def upstream(tmp_path: Path) -> Path:
    url = f"https://static.crates.io/crates/chroma-types/{CRATE}.crate"
    try:
        with urllib.request.urlopen(url, timeout=60) as response:
            crate = response.read()
    except OSError as error:
        pytest.skip(f"failed to download {url}: {error}")
    # `tarfile` cannot confine an archive to its directory before Python 3.11.4, and Debian 12 has 3.11.2.
    subprocess.run(["tar", "-xzf", "-"], input=crate, cwd=tmp_path, check=True)
    return tmp_path / CRATE / "idl"


def describe_service(root: Path, out: Path) -> tuple[Any, dict[str, Any]]:
    """Return the methods of ``LogService`` and all types that they reference."""
    builtin_protos = Path(grpc_tools.__file__).parent / "_proto"
    names = [f"chromadb/proto/{name}.proto" for name in ("chroma", "logservice")]
    arguments = [
        f"-I{root}",
        f"-I{builtin_protos}",
        f"--descriptor_set_out={out}",
        "--include_imports",
        *names,
    ]
    assert protoc.main(["protoc", *arguments]) == 0
    files = FileDescriptorSet.FromString(out.read_bytes()).file
    descriptors: dict[str, Any] = {}

    def register(prefix: str, descriptor: Any) -> None:
        descriptors[prefix + descriptor.name] = descriptor
        if not isinstance(descriptor, EnumDescriptorProto):
            for nested in [*descriptor.nested_type, *descriptor.enum_type]:
                register(f"{prefix}{descriptor.name}.", nested)

    for file in files:
        for descriptor in [*file.message_type, *file.enum_type]:
            register(f".{file.package}.", descriptor)
    (service,) = [service for file in files for service in file.service if service.name == "LogService"]
    types: dict[str, Any] = {}

    def visit(name: str) -> None:
        if name in types:
            return
        descriptor = descriptors[name]
        if isinstance(descriptor, EnumDescriptorProto):
            types[name] = {value.name: value.number for value in descriptor.value}
            return
        fields = [field for field in descriptor.field if field.name not in NEWER_FIELDS]
        types[name] = {
            field.name: (field.number, field.type, field.label, field.type_name) for field in fields
        }
        for field in fields:
            if field.type_name:
                visit(field.type_name)

    for method in service.method:
        visit(method.input_type)
        visit(method.output_type)
    return {method.name: (method.input_type, method.output_type) for method in service.method}, types


def test_service_definition_matches_upstream(upstream: Path, tmp_path: Path) -> None:
    expected, actual = (
        describe_service(upstream, tmp_path / "theirs"),
        describe_service(PROTO, tmp_path / "ours"),
    )
    assert len(expected[0]) == 16
    assert actual == expected
