"""Generates the gRPC reference from the descriptors and comments that protoc extracts from proto/."""

import re
import tempfile
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet
from grpc_tools import protoc

from tests.tools.reference.markdown import ROOT, code_list, escape, link, prose, sentence, table

PROTO_DIR: Final = ROOT / "proto"
_PACKAGE: Final = "rocinante.v1"
_INTERNAL_FILE: Final = "rocinante/v1/peer.proto"
_CONTINUED_COMMENT: Final = re.compile(r"\n {8,}//")
"""The next line of a trailing comment. It is joined to the first, or protoc would attach it to the next definition."""
SourcePath = tuple[int, ...]


def render() -> Iterator[str]:
    files = _compile()
    own = [file for file in files if file.package == _PACKAGE and file.name != _INTERNAL_FILE]
    yield "# gRPC API"
    yield (
        f"A node serves the package `{_PACKAGE}` on its gRPC port, as well as {link('other services')}.\n"
        "The path of a method is `/rocinante.v1.SERVICE/METHOD`."
    )
    yield table(
        ("Service", "Methods"),
        (
            (
                link(service.name, f"{service.name} service"),
                ", ".join(link(method.name, f"{service.name}.{method.name}") for method in service.method),
            )
            for file in own
            for service in file.service
        ),
    )
    for file in own:
        yield from _FileRenderer(file).render()
    yield "## Other services"
    yield (
        "Nodes implement [etcd's API](../etcd.md), and the [rate limit agent](../limits.md) implements Envoy's. Their\n"
        "messages are those of the original projects. `Peer` is internal to a cluster."
    )
    yield table(
        ("Service", "Methods", "Definition"),
        (
            (f"`{file.package}.{service.name}`", code_list(method.name for method in service.method), _link_file(file))
            for file in files
            if file not in own
            for service in file.service
        ),
    )


def _compile() -> list[FileDescriptorProto]:
    names = sorted(str(path.relative_to(PROTO_DIR)) for path in PROTO_DIR.rglob("*.proto"))
    include = Path(protoc.__file__).with_name("_proto")
    with tempfile.TemporaryDirectory() as directory:
        for name in names:
            copy = Path(directory, name)
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_text(_CONTINUED_COMMENT.sub("", (PROTO_DIR / name).read_text()))
        output = Path(directory, "descriptors")
        if protoc.main(["protoc", f"-I{directory}", f"-I{include}", "--include_source_info", f"-o{output}", *names]):
            raise SystemExit("protoc failed")
        return sorted(FileDescriptorSet.FromString(output.read_bytes()).file, key=lambda file: file.name)


def _link_file(file: FileDescriptorProto) -> str:
    return f"[{file.name}](../../proto/{file.name})"


def _link_type(full_name: str) -> str:
    name = full_name.removeprefix(f".{_PACKAGE}.")
    return f"`{name[1:]}`" if name == full_name else link(name, f"{name} type")


def _children(descriptor: Any, field: str, path: SourcePath = ()) -> Iterator[tuple[Any, SourcePath]]:
    """Yields the elements of a descriptor's repeated field, each with the path of its source location."""
    number = descriptor.DESCRIPTOR.fields_by_name[field].number
    for index, child in enumerate(getattr(descriptor, field)):
        yield child, (*path, number, index)


class _FileRenderer:
    def __init__(self, file: FileDescriptorProto) -> None:
        self._file = file
        self._locations = {tuple(location.path): location for location in file.source_code_info.location}
        self._lines = _CONTINUED_COMMENT.sub("", (PROTO_DIR / file.name).read_text()).splitlines()

    def render(self) -> Iterator[str]:
        file = self._file
        yield f"## {Path(file.name).stem.title()} {'service' if file.service else 'types'}"
        yield f"Defined in {_link_file(file)}."
        yield self._describe((file.SYNTAX_FIELD_NUMBER,))
        for service, service_path in _children(file, "service"):
            yield self._describe(service_path)
            for method, path in _children(service, "method", service_path):
                request = ("stream of " if method.client_streaming else "") + _link_type(method.input_type)
                response = ("stream of " if method.server_streaming else "") + _link_type(method.output_type)
                yield f"### `{service.name}.{method.name}`"
                yield self._describe(path)
                yield f"Request: {request}. Response: {response}."
        yield from self._render_types(file, "message_type", (), "")

    def _render_types(self, parent: Any, field: str, parent_path: SourcePath, prefix: str) -> Iterator[str]:
        for message, path in _children(parent, field, parent_path):
            if message.options.map_entry:
                continue
            rows = [
                (f"`{item.name}`", str(item.number), _format_type(item, message), escape(self._comment(item_path)))
                for item, item_path in _children(message, "field", path)
            ]
            yield f"#### `{prefix}{message.name}` type"
            yield self._describe(path)
            yield table(("Field", "Number", "Type", "Description"), rows) or "No fields."
            yield from self._render_types(message, "nested_type", path, f"{prefix}{message.name}.")
        for enum, path in _children(parent, "enum_type", parent_path):
            values = _children(enum, "value", path)
            yield f"#### `{prefix}{enum.name}` type"
            yield self._describe(path)
            yield table(
                ("Value", "Number", "Description"),
                ((f"`{item.name}`", str(item.number), escape(self._comment(item_path))) for item, item_path in values),
            )

    def _comment(self, path: SourcePath) -> str:
        location = self._locations[path]
        trailing = location.trailing_comments
        line = self._lines[location.span[0]]
        if not trailing and location.span[1] == 0:
            trailing = line.partition("//")[2]  # protoc drops the comment after a message that has only one line
        return textwrap.dedent(location.leading_comments + trailing).strip()

    def _describe(self, path: SourcePath) -> str:
        """Returns a comment as paragraphs. Its indented lines become code blocks."""
        text = self._comment(path)
        if "\n" not in text:
            text = sentence(text[:1].upper() + text[1:])
        text = re.sub(r"\n*((?:^  .*\n?)+)\n*", lambda run: f"\n\n{textwrap.indent(run[1], '  ')}\n", text, flags=re.M)
        return prose(text.rstrip())


def _format_type(field: FieldDescriptorProto, message: Any) -> str:
    for entry in message.nested_type:
        if entry.options.map_entry and field.type_name.endswith(f".{entry.name}"):
            return "map from " + " to ".join(_format_type(part, entry) for part in entry.field)
    name = _link_type(field.type_name) if field.type_name else field.Type.Name(field.type).removeprefix("TYPE_").lower()
    if field.label == field.LABEL_REPEATED:
        return f"repeated {name}"
    if field.proto3_optional:
        return f"optional {name}"
    return f"{name} (oneof `{message.oneof_decl[field.oneof_index].name}`)" if field.HasField("oneof_index") else name
