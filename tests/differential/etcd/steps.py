"""The step types of a scenario. Revisions in requests are relative to the revision at which the scenario starts."""

import json
from dataclasses import dataclass, fields
from typing import Any

from google.protobuf.message import Message

from rocinante.pb.etcd import rpc_pb2 as pb
from tests.differential.etcd.normalize import normalize_message


@dataclass(frozen=True)
class Step:
    def __str__(self) -> str:
        """Formats the step as one human-readable line."""
        parts = []
        for field in fields(self):
            value: Any = getattr(self, field.name)
            if value or field.name in ("stream", "watch_id"):
                parts.append(f"{field.name}={normalize_message(value) if isinstance(value, Message) else value!r}")
        return f"{type(self).__name__}({', '.join(parts)})"


@dataclass(frozen=True)
class UnaryCall(Step):
    """A call with one request and one response."""

    method: str
    """The method's path in the JSON gateway, such as "kv/put"."""
    request: Message
    user: str = ""
    via_json: bool = False


@dataclass(frozen=True)
class RawPost(Step):
    """A raw POST to the JSON gateway, with a body that no client library would send."""

    path: str
    body: str

    @classmethod
    def from_fields(cls, path: str, **body: Any) -> RawPost:
        return cls(path, json.dumps(body))


@dataclass(frozen=True)
class BlockingCall(Step):
    """A lock or campaign call, which returns once the caller is first in the queue."""

    method: str
    request: Any


@dataclass(frozen=True)
class Watch(Step):
    stream: int
    request: pb.WatchCreateRequest
    user: str = ""


@dataclass(frozen=True)
class Cancel(Step):
    stream: int
    watch_id: int


@dataclass(frozen=True)
class Progress(Step):
    stream: int


@dataclass(frozen=True)
class ReadEvents(Step):
    """A step that collects the events that all watches have received since the last read."""


Scenario = list[Step]
