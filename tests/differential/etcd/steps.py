"""The steps of a life. Revisions in requests are counted from the one at which the life began."""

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
        """One line, for people."""
        shown = []
        for field in fields(self):
            value: Any = getattr(self, field.name)
            if value or field.name in ("stream", "watch_id"):
                shown.append(f"{field.name}={plain(value) if isinstance(value, Message) else value!r}")
        return f"{type(self).__name__}({', '.join(shown)})"


@dataclass(frozen=True)
class Ask(Step):
    """One method with one answer."""

    method: str
    """As the JSON gateway names it."""
    request: Message
    user: str = ""
    by_json: bool = False


@dataclass(frozen=True)
class Post(Step):
    """A body for the JSON gateway that no client library would write."""

    path: str
    body: str

    @classmethod
    def of(cls, path: str, **body: Any) -> Post:
        return cls(path, json.dumps(body))


@dataclass(frozen=True)
class Queue(Step):
    """A lock or a campaign: its answer comes once nobody is before it."""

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
    """All that the watches have been told since the last time."""


Life = list[Step]
