"""Parses server-sent events."""

import json
from collections.abc import Iterator
from typing import Any, NamedTuple


class ServerSentEvent(NamedTuple):
    name: str
    data: dict[str, Any]
    id: str


class EventReader:
    """Iterates over a stream of server-sent events, parsed per the standard. `last_id` is the ID from which a browser
    would resume."""

    def __init__(self, lines: Iterator[str]) -> None:
        self._lines = lines
        self.last_id = ""

    def __iter__(self) -> Iterator[ServerSentEvent]:
        return self

    def __next__(self) -> ServerSentEvent:
        fields: dict[str, str] = {}
        for line in self._lines:
            if line and not line.startswith(":"):
                name, _, value = line.partition(": ")
                assert name not in fields, "duplicate field in one event"
                fields[name] = value
            elif not line:
                self.last_id = fields.get("id", self.last_id)
                if "data" in fields:
                    return ServerSentEvent(fields["event"], json.loads(fields["data"]), fields.get("id", ""))
                fields = {}
        raise StopIteration


def parse_events(lines: Iterator[str]) -> EventReader:
    return EventReader(lines)
