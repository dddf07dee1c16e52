"""A TCP and UDP round-robin load balancer. All instances of a service send a client to the same backend.

Example: python balancer.py 8080 10.0.0.5:80 10.0.0.6:80. Set ROCINANTE_CLUSTER to select the cluster."""

import argparse
import asyncio
import errno
import itertools
import socket
import sys
from contextlib import closing, suppress

from rocinante.client import aio
from rocinante.errors import InvalidArgument
from rocinante.flows import Backend, FlowTuple, parse_endpoint

CONNECT_TIMEOUT_S, UDP_IDLE_S, UDP_QUEUE_MAX, UDP_SESSIONS_MAX = 2, 30, 64, 500


class Balancer:
    def __init__(self, affinity, service, backends):
        self.affinity, self.service, self.backends = affinity, str(service), set(backends)
        self.rotation, self.udp_queues = itertools.cycle(backends), {}

    async def backend_for(self, flow, failed=frozenset()):
        """Returns the flow's backend, or None if all have failed. Reassigns the flow if its backend failed or was
        removed."""
        if not (usable := self.backends - failed):
            return None
        choose = (backend for backend in self.rotation if backend in usable).__next__
        backend = await self.affinity.get_or_assign(flow, choose=choose)
        while backend not in usable:
            backend = await self.affinity.reassign(flow, failed=backend, choose=choose)
        return backend

    async def proxy_tcp(self, client_in, client_out):
        with closing(client_out), suppress(OSError):  # a reset on either side closes both
            address = client_out.get_extra_info("socket").getpeername()[0]
            flow, failed = FlowTuple.from_text("tcp", (address, 0), self.service), set()  # port 0: any client port
            while backend := await self.backend_for(flow, failed):
                try:
                    async with asyncio.timeout(CONNECT_TIMEOUT_S):
                        backend_in, backend_out = await asyncio.open_connection(backend.host, backend.port)
                except OSError as error:
                    if error.errno == errno.EMFILE:  # out of file descriptors: not a backend failure
                        raise
                    failed.add(backend)
                    continue
                with closing(backend_out):
                    await asyncio.gather(
                        self.copy(flow, client_in, backend_out), self.copy(flow, backend_in, client_out)
                    )
                return

    async def copy(self, flow, reader, writer):
        while data := await reader.read(65536):
            self.affinity.get(flow)  # a lookup renews the flow
            writer.write(data)
            await writer.drain()
        writer.write_eof()  # half-close: the other direction continues

    async def serve_udp(self, listener):
        async with asyncio.TaskGroup() as sessions:
            while True:
                data, client = await asyncio.get_running_loop().sock_recvfrom(listener, 65536)
                if client not in self.udp_queues and len(self.udp_queues) < UDP_SESSIONS_MAX:
                    self.udp_queues[client] = asyncio.Queue(UDP_QUEUE_MAX)
                    sessions.create_task(self.proxy_udp(listener, client))
                with suppress(KeyError, asyncio.QueueFull):  # drop datagrams under overload
                    self.udp_queues[client].put_nowait(data)
                await asyncio.sleep(0)  # lets the sessions run during a burst

    async def proxy_udp(self, listener, client):
        async def forward_replies():
            while True:
                listener.sendto(await asyncio.get_running_loop().sock_recv(upstream, 65536), client)

        flow = FlowTuple.from_text("udp", client, self.service)
        backend = await self.backend_for(flow)
        try:
            with udp_socket(backend) as upstream:
                async with asyncio.TaskGroup() as tasks:
                    tasks.create_task(forward_replies())
                    while True:
                        async with asyncio.timeout(UDP_IDLE_S):
                            data = await self.udp_queues[client].get()
                        backend = await self.backend_for(flow)  # local lookup; sees reassignments by other instances
                        upstream.connect((backend.host, backend.port))
                        upstream.send(data)
        except* ConnectionRefusedError:  # ICMP port unreachable: send the next datagram to another backend
            await self.backend_for(flow, {backend})
        except* OSError:  # idle, or overloaded: the next datagram starts a new session
            pass
        del self.udp_queues[client]


def udp_socket(peer):
    return socket.socket(
        socket.AF_INET6 if ":" in peer.host else socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK
    )


def endpoint(text):
    return Backend(*parse_endpoint(f"0.0.0.0:{text}" if text.isdecimal() else text, "endpoint", socket.IPPROTO_TCP))


async def main(listen, backends, service, timeout):
    service = service or listen
    async with aio.Client() as client, client.flows.affinity(port=service.port, timeout_s=timeout) as affinity:
        balancer = Balancer(affinity, service, backends)
        with udp_socket(listen) as listener:
            listener.bind((listen.host, listen.port))
            async with await asyncio.start_server(balancer.proxy_tcp, listen.host, listen.port):
                print(f"listening on {listen}, TCP and UDP", flush=True)
                await balancer.serve_udp(listener)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("listen", type=endpoint, help="IP:PORT, or PORT for all IPv4 addresses")
    parser.add_argument("backends", type=endpoint, nargs="+", help="IP:PORT; the same list on all instances")
    parser.add_argument("--service", type=endpoint, help="IP:PORT that all instances share (default: listen)")
    parser.add_argument("--timeout", type=float, default=0.5, help="seconds to wait for the cluster (default: 0.5)")
    options = parser.parse_args()
    if options.service and len(options.service.address) != len(options.listen.address):
        parser.error("--service and the listen address must both be IPv4 or both IPv6")
    try:
        asyncio.run(main(**vars(options)))
    except OSError as error:
        sys.exit(f"cannot listen on {options.listen}: {error.strerror}")
    except InvalidArgument as error:
        parser.error(str(error))
    except KeyboardInterrupt:
        pass
