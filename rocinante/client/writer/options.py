"""The options of a flow writer and their checks. `Flows.writer` documents them."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from rocinante.client import bounds
from rocinante.client.flow_updates import update_request
from rocinante.errors import InvalidArgument
from rocinante.limits import FLOW_BATCH_BYTES_MAX, FLOW_BATCH_RECORDS_MAX
from rocinante.pb.v1.flow_pb2 import UpdateFlowsRequest


@dataclass(frozen=True, slots=True)
class WriterOptions:
    """Raises InvalidArgument for a value that is out of range."""

    batch_records: int
    batch_bytes: int
    linger_s: float
    in_flight: int
    records_max: int
    bytes_max: int
    when_full: str
    when_unavailable: str

    def __post_init__(self) -> None:
        for name, value, most in (
            ("batch_records", self.batch_records, FLOW_BATCH_RECORDS_MAX),
            ("batch_bytes", self.batch_bytes, FLOW_BATCH_BYTES_MAX),
            ("in_flight", self.in_flight, bounds.WRITER_IN_FLIGHT_MAX),
        ):
            if not 1 <= value <= most:
                raise InvalidArgument(name, f"{value} is not in 1 to {most}")
        if self.when_full not in ("block", "raise"):
            raise InvalidArgument("when_full", f'{self.when_full!r} is neither "block" nor "raise"')
        if self.when_unavailable not in ("keep", "fail"):
            raise InvalidArgument("when_unavailable", f'{self.when_unavailable!r} is neither "keep" nor "fail"')
        if not 0 <= self.linger_s <= 60 or self.records_max < 1 or self.bytes_max < 1:
            raise InvalidArgument("linger_s", "must be from 0 to 60 s, records_max and bytes_max at least 1")


def partial_update(origin: str, fields: Iterable[str] | str | None, *, early: bool) -> UpdateFlowsRequest | None:
    """Returns the request, without records, of a writer that changes only `fields`. None: it writes whole records."""
    if fields is None:
        return None
    if early:
        raise InvalidArgument(
            "early", "cannot be combined with `fields`: the whole record is known only when committed"
        )
    return update_request(origin=origin, fields=fields)
