"""Opens COUNT watches on all keys, prints the count, and never reads their events.

Usage: `python -m tests.fuzz.flood ENDPOINT COUNT`. This is a separate process so that a test can stop it reliably by
killing it."""

import sys
import threading
from collections.abc import Iterator

import grpc

from rocinante.pb.etcd import rpc_pb2

CHANNELS = 4


def main(endpoint: str, count: int) -> None:
    watch = rpc_pb2.WatchRequest(create_request=rpc_pb2.WatchCreateRequest(key=b"\0", range_end=b"\0"))
    never_set = threading.Event()

    def requests() -> Iterator[bytes]:
        yield watch.SerializeToString()
        never_set.wait()

    options = [("grpc.use_local_subchannel_pool", 1)]
    channels = [grpc.insecure_channel(endpoint, options=options) for _ in range(CHANNELS)]
    calls = [
        channels[index % CHANNELS].stream_stream("/etcdserverpb.Watch/Watch")(requests()) for index in range(count)
    ]
    for call in calls:
        next(call)  # Wait until the watch is open.
    print(len(calls), flush=True)
    never_set.wait()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
