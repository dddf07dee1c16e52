"""Tests that the client verifies a backup against its announced size and digest, using a faulty fake server."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from hashlib import blake2b
from typing import Any

import grpc
import pytest

from rocinante.client import Client
from rocinante.errors import Unavailable
from rocinante.pb.v1 import admin_pb2

CHUNKS = [b"first", b"second", b"third"]
DIGEST = blake2b(b"".join(CHUNKS), digest_size=32).digest()


@contextmanager
def fake_backup_server(
    *responses: admin_pb2.SaveResponse, abort_status: grpc.StatusCode | None = None
) -> Iterator[str]:
    """Runs a server whose Admin.Save streams `responses` and then, if `abort_status` is set, fails with that status."""

    def save(_request: Any, context: grpc.ServicerContext) -> Iterator[admin_pb2.SaveResponse]:
        yield from responses
        if abort_status is not None:
            context.abort(abort_status, "aborted by the test")

    handler = grpc.unary_stream_rpc_method_handler(
        save, admin_pb2.SaveRequest.FromString, admin_pb2.SaveResponse.SerializeToString
    )
    with ThreadPoolExecutor(2) as pool:
        server = grpc.server(pool, options=[("grpc.so_reuseport", 0)])
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("rocinante.v1.Admin", {"Save": handler})])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        yield f"127.0.0.1:{port}"
        server.stop(0).wait()


HEADER = admin_pb2.SaveResponse(index=7, term=2, total_bytes=16, digest=DIGEST)
CHUNK_RESPONSES = [admin_pb2.SaveResponse(chunk=chunk) for chunk in CHUNKS]


def test_backup_matching_header_is_accepted() -> None:
    with fake_backup_server(HEADER, *CHUNK_RESPONSES) as endpoint, Client(endpoint) as client:
        backup = client.admin.save()
        assert list(backup) == CHUNKS
        assert (backup.index, backup.term, backup.total_bytes, backup.digest) == (7, 2, 16, DIGEST)


@pytest.mark.parametrize(
    ("responses", "abort_status", "message"),
    [
        ([HEADER, *CHUNK_RESPONSES[:-1]], None, "corrupted in transit: received 11 bytes"),
        (
            [HEADER, CHUNK_RESPONSES[0], CHUNK_RESPONSES[2], CHUNK_RESPONSES[1]],
            None,
            "corrupted in transit: received 16 bytes",
        ),
        ([HEADER, CHUNK_RESPONSES[0]], grpc.StatusCode.UNAVAILABLE, "aborted by the test"),
    ],
    ids=["truncated", "reordered", "aborted"],
)
def test_corrupt_or_aborted_backup_raises(
    responses: list[admin_pb2.SaveResponse], abort_status: grpc.StatusCode | None, message: str
) -> None:
    with (
        fake_backup_server(*responses, abort_status=abort_status) as endpoint,
        Client(endpoint) as client,
        pytest.raises(Unavailable, match=message),
    ):
        list(client.admin.save())
