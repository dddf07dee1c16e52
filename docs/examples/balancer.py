"""A TCP and UDP round-robin load balancer. All instances of a service send a client to the same backend.

Example: python balancer.py 8080 10.0.0.5:80 10.0.0.6:80. Set ROCINANTE_CLUSTER to select the cluster, and
ROCINANTE_TOKEN to a token with `flows: write` if it has a secret.

A client moves if most balancers agree that its backend is down. It also moves if that refuses it, but only after
another backend has accepted its connection or, over UDP, has replied. The list of backends applies to new clients, so
instances can have different lists during a rollout. A dead UDP backend is detected only through ICMP. For UDP on a
multihomed host, listen on the address that clients use. A client that has had no connection for --ttl can get another
backend.

The balancer follows `rocinante backend drain`, `disable` and `enable`, as the service that --name gives. A drain
waits for its TCP connections and UDP sessions. It checks each backend with a TCP connection, and shares the results
with the other balancers. Pass --no-check if the backends speak only UDP."""

import argparse
import asyncio
import errno
import itertools
import signal
import socket
import sys
from collections import Counter
from contextlib import ExitStack, closing, contextmanager, suppress

from rocinante.client import aio
from rocinante.errors import InvalidArgument, PermissionDenied, Unauthenticated
from rocinante.flows import Backend, FlowTuple, parse_endpoint

CHECK_TIMEOUT_S = 0.9
CONNECT_TIMEOUT_S = 2
READY_TIMEOUT_S = 5
UDP_IDLE_S = 30
UDP_QUEUE_MAX = 64
UDP_SESSIONS_MAX = 500
VERDICT_TIMEOUT_S = 5


class Balancer:
    """`backends` get the new clients. A known client keeps its backend while that works, even if it is not listed: it
    may be draining, or another instance may have a newer list."""

    def __init__(self, affinity, status, service, backends):
        self.affinity = affinity
        self.status = status
        self.service = str(service)
        self.backends = backends
        self.rotation = itertools.cycle(backends)
        self.tcp_tasks = set()  # asyncio would garbage-collect the task of a half-closed connection
        self.udp_sessions = {}  # client → (queue, task), least recently used first
        self.open_flows = Counter()  # flow → number of connections

    @contextmanager
    def hold(self, flow, backend):
        """Makes drains wait for a connection, and keeps its flow from expiring."""
        self.open_flows[flow] += 1
        try:
            with self.status.connection(backend):
                yield
        finally:
            self.affinity.get(flow)  # the flow's ttl starts when the connection ends
            self.open_flows[flow] -= 1
            if not self.open_flows[flow]:
                del self.open_flows[flow]

    async def renew_flows(self, ttl):
        while True:
            await asyncio.sleep(ttl / 4)
            for flow in self.open_flows:
                self.affinity.get(flow)  # a lookup renews the flow

    def replacement(self, failed):
        """Returns the next backend that may get new clients and has not failed, or None."""
        targets = self.status.get_plan().targets
        candidates = itertools.islice(self.rotation, len(self.backends))
        return next((item for item in candidates if item not in failed and str(item) in targets), None)

    def choose(self):
        if (backend := self.replacement(())) is None:
            raise ConnectionAbortedError("all backends are drained or disabled")
        return backend

    async def look_up(self, flow):
        """Returns the flow's backend. Moves the flow if that is disabled, or most balancers agree that it is down."""
        backend = await self.affinity.get_or_assign(flow, self.choose)
        if str(backend) not in self.status.get_plan().ending:
            return backend
        return await self.affinity.reassign(flow, failed=backend, choose=self.choose)

    async def is_agreed_down(self, backend):
        """Waits for the checks of all balancers."""
        for _ in range(10 * VERDICT_TIMEOUT_S):
            if str(backend) in self.status.get_plan().ending:
                return True
            await asyncio.sleep(0.1)
        return False

    async def connect(self, flow, held):
        """Connects to the flow's backend. Moves the flow only after a replacement has accepted the connection, so that
        an instance that reaches no backend moves no client. The ExitStack `held` ends with the connection."""
        backend = assigned = await self.look_up(flow)
        failed = set()
        while backend:
            held.close()  # the previous attempt
            held.enter_context(self.hold(flow, backend))
            try:
                async with asyncio.timeout(CONNECT_TIMEOUT_S):
                    reader, writer = await asyncio.open_connection(backend.host, backend.port)
            except OSError as error:
                # Any other error may be that of this host's network, so the balancers must agree on it.
                if not isinstance(error, ConnectionRefusedError) and not await self.is_agreed_down(backend):
                    raise
                failed.add(backend)
                backend = self.replacement(failed)
                continue
            while assigned in failed:
                assigned = await self.affinity.reassign(flow, failed=assigned, choose=lambda chosen=backend: chosen)
            if assigned == backend:
                return reader, writer
            writer.close()  # another instance moved the flow first
            backend = assigned
        raise ConnectionRefusedError

    async def proxy_tcp(self, client_in, client_out):
        self.tcp_tasks.add(task := asyncio.current_task())
        task.add_done_callback(self.tcp_tasks.discard)
        with closing(client_out), ExitStack() as held, suppress(OSError):  # a reset on either side closes both
            address = client_out.get_extra_info("socket").getpeername()[0]
            flow = FlowTuple.from_text("tcp", (address, 0), self.service)  # port 0: any client port
            backend_in, backend_out = await self.connect(flow, held)
            with closing(backend_out):
                await asyncio.gather(self.copy(client_in, backend_out), self.copy(backend_in, client_out))

    async def copy(self, reader, writer):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()
        writer.write_eof()  # half-close: the other direction continues

    async def serve_udp(self, listener):
        async with asyncio.TaskGroup() as sessions:
            while True:
                data, client = await asyncio.get_running_loop().sock_recvfrom(listener, 65536)
                queue, task = self.udp_sessions.pop(client, (None, None))
                if task is None or task.done():
                    queue = asyncio.Queue(UDP_QUEUE_MAX)
                    task = sessions.create_task(self.proxy_udp(listener, client, queue))
                self.udp_sessions[client] = queue, task
                if len(self.udp_sessions) > UDP_SESSIONS_MAX:  # the oldest client loses its socket, not its backend
                    _, oldest = self.udp_sessions.pop(next(iter(self.udp_sessions)))
                    oldest.cancel()
                with suppress(asyncio.QueueFull):  # drop datagrams under overload
                    queue.put_nowait(data)
                await asyncio.sleep(0)  # lets the sessions run during a burst

    async def proxy_udp(self, listener, client, queue):
        """Relays one client's datagrams. Moves the flow only after a replacement has replied."""

        async def forward_replies(upstream, backend):
            while True:
                listener.sendto(await asyncio.get_running_loop().sock_recv(upstream, 65536), client)
                if assigned in failed:
                    await self.affinity.reassign(flow, failed=assigned, choose=lambda: backend)
                failed.clear()

        flow = FlowTuple.from_text("udp", client, self.service)
        failed = set()
        data = await queue.get()
        try:
            assigned = await self.look_up(flow)
        except ConnectionAbortedError:
            return
        while backend := self.replacement(failed) if assigned in failed else assigned:
            try:
                with self.hold(flow, backend), udp_socket(backend) as upstream:
                    upstream.connect((backend.host, backend.port))
                    async with asyncio.TaskGroup() as tasks:
                        replies = tasks.create_task(forward_replies(upstream, backend))
                        while assigned == backend or assigned in failed:  # until another instance moves the flow
                            upstream.send(data)
                            async with asyncio.timeout(UDP_IDLE_S):
                                data = await queue.get()
                            assigned = await self.look_up(flow)
                        replies.cancel()
            except* ConnectionRefusedError:  # ICMP port unreachable: send the last datagram to another backend
                failed.add(backend)
            except* OSError:  # idle, or overloaded: the next datagram starts a new session
                assigned = None


async def accepts_connections(backend):
    """The health check. An exception is a failure."""
    try:
        _, writer = await asyncio.wait_for(asyncio.open_connection(backend.host, backend.port), CHECK_TIMEOUT_S)
    except TimeoutError:  # a plain timeout would mean that the backend is busy
        raise OSError(errno.EHOSTUNREACH, "no response") from None
    writer.close()


def udp_socket(peer):
    return socket.socket(
        socket.AF_INET6 if ":" in peer.host else socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK
    )


def endpoint(text):
    return Backend(*parse_endpoint(f"0.0.0.0:{text}" if text.isdecimal() else text, "endpoint", socket.IPPROTO_TCP))


async def main(listen, backends, drain, service, name, timeout, ttl, no_check):
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    service = service or listen
    name = name or f"port{service.port}"
    check = None if no_check else accepts_connections
    async with (
        aio.Client() as client,
        client.flows.affinity(port=service.port, ttl=ttl, timeout_s=timeout) as affinity,
        client.backends.track(name, backends, counts_connections=True, check=check) as status,
    ):
        balancer = Balancer(affinity, status, service, [backend for backend in backends if backend not in drain])
        with udp_socket(listen) as listener:
            listener.bind((listen.host, listen.port))
            if not all(await asyncio.gather(affinity.wait(READY_TIMEOUT_S), status.wait(READY_TIMEOUT_S))):
                print(f"starting without the stored backends: {affinity.problem or 'still loading'}", file=sys.stderr)
            async with await asyncio.start_server(balancer.proxy_tcp, listen.host, listen.port):
                print(f"listening on {listen}, TCP and UDP", flush=True)
                await asyncio.gather(balancer.serve_udp(listener), balancer.renew_flows(ttl))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("listen", type=endpoint, help="IP:PORT, or PORT for all IPv4 addresses")
    parser.add_argument("backends", type=endpoint, nargs="+", help="IP:PORT")
    parser.add_argument(
        "--drain", type=endpoint, action="append", default=[], help="a backend that gets no new clients"
    )
    parser.add_argument("--service", type=endpoint, help="IP:PORT that all instances share (default: listen)")
    parser.add_argument("--name", help="the service's name in `rocinante backend list` (default: port80 for port 80)")
    parser.add_argument("--timeout", type=float, default=0.5, help="seconds to wait for the cluster (default: 0.5)")
    parser.add_argument("--ttl", type=float, default=600, help="seconds to remember a client (default: 600)")
    parser.add_argument("--no-check", action="store_true", help="do not check the backends over TCP")
    options = parser.parse_args()
    if options.service and len(options.service.address) > len(options.listen.address):
        parser.error("--service must be IPv4 if the listen address is")
    if not set(options.drain) < set(options.backends):
        parser.error("--drain must name listed backends, and leave at least one")
    try:
        asyncio.run(main(**vars(options)))
    except OSError as error:
        sys.exit(f"cannot listen on {options.listen}: {error.strerror}")
    except (PermissionDenied, Unauthenticated) as error:
        sys.exit(f"the cluster rejects the token in ROCINANTE_TOKEN: {error}")
    except InvalidArgument as error:
        parser.error(str(error))
    except KeyboardInterrupt, asyncio.CancelledError:
        pass
