"""The step types of a scenario. Revisions in requests are relative to the revision at which the scenario starts."""

from __future__ import annotations

import json
from dataclasses import dataclass, fields
from typing import Any

from google.protobuf.message import Message

from rocinante.pb.etcd import rpc_pb2 as pb
from tests.differential.etcd.normalize import plain


@dataclass(frozen=True)
class Step:
    def __str__(self) -> str:
        """Formats the step as one human-readable line."""
        shown = []
        for field in fields(self):
            value: Any = getattr(self, field.name)
            if value or field.name in ("stream", "watch_id"):
                shown.append(f"{field.name}={plain(value) if isinstance(value, Message) else value!r}")
        return f"{type(self).__name__}({', '.join(shown)})"


@dataclass(frozen=True)
class Ask(Step):
    """A call with one request and one response."""

    method: str
    """The method's path in the JSON gateway, such as "kv/put"."""
    request: Message
    user: str = ""
    by_json: bool = False


@dataclass(frozen=True)
class Post(Step):
    """A raw POST to the JSON gateway, with a body that no client library would send."""

    path: str
    body: str

    @classmethod
    def of(cls, path: str, **body: Any) -> Post:
        return cls(path, json.dumps(body))


@dataclass(frozen=True)
class Queue(Step):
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
class Read(Step):
    """A step that collects the events that all watches have received since the last read."""


Life = list[Step]
