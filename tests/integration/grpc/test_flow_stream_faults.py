"""Tests racing claims and releases over `Flow.Write`, with plain grpcio, under leader kills and partitions.

Every claim proposes a backend of its own. All balancers race for the same series of *permanent* flows, which nobody
releases. They use a few *contested* flows like locks: the winner checks its flow in the next round, releases it in the
one after that, and then claims it again and repeats the release with its old request ID. A second winner, a lost write
or a release that is applied twice makes an owner's check or release fail."""

import itertools
import random
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from ipaddress import IPv4Address
from queue import SimpleQueue

import grpc
import pytest

from rocinante.client import Client
from rocinante.client.affinity.stored import parse_lookup
from rocinante.client.flow_lookup import FlowLookupResult
from rocinante.net.codes import GrpcStatus
from rocinante.pb.v1 import cluster_pb2
from rocinante.pb.v1 import flow_pb2 as pb
from tests.integration.grpc.write_stream import WRITE, claim, make_flow, release
from tests.support.cluster import WAIT_TIMEOUT_S
from tests.support.forwarder import Network
from tests.support.partitionable_cluster import PartitionableCluster
from tests.support.seeds import SEED

pytestmark = pytest.mark.slow
BALANCERS = 9
CONTESTED = [make_flow(number, zone=1) for number in range(40)]
ROUNDS_PER_PHASE = 5
RETRY_PAUSE_S = 0.05
RETRYABLE = ("UNAVAILABLE", "DEADLINE_EXCEEDED")


class RetryingStream:
    """Sends unanswered and failed requests again, with the same IDs, on a stream to the next node."""

    def __init__(self, endpoints):
        self.retries = 0
        self._endpoints = itertools.cycle(endpoints)
        self._open()

    def _open(self):
        self._channel = grpc.insecure_channel(next(self._endpoints), [("grpc.use_local_subchannel_pool", 1)])
        stub = self._channel.stream_stream(
            WRITE, pb.WriteFlowsRequest.SerializeToString, pb.WriteFlowsResponse.FromString
        )
        self._requests = SimpleQueue()
        self._responses = stub(iter(self._requests.get, None), timeout=WAIT_TIMEOUT_S)

    def close(self):
        self._requests.put(None)
        self._channel.close()

    def exchange(self, requests):
        """Returns the successful response to each request, by sequence number."""
        results = {}
        deadline_s = time.monotonic() + WAIT_TIMEOUT_S
        while True:
            self._attempt([request for request in requests if request.seq not in results], results)
            if len(results) == len(requests):
                return results
            assert time.monotonic() < deadline_s, "no node accepts the requests"
            self.retries += 1
            self.close()
            time.sleep(RETRY_PAUSE_S)
            self._open()

    def _attempt(self, requests, results):
        for request in requests:
            self._requests.put(request)
        try:
            for request in requests:
                response = next(self._responses)
                assert response.seq == request.seq
                if response.HasField("error"):
                    assert GrpcStatus(response.error.code).name in RETRYABLE, response
                    return
                results[request.seq] = response
        except grpc.RpcError as error:
            if error.code().name not in RETRYABLE:
                raise


class Balancer:
    def __init__(self, cluster, number):
        opened = cluster.call(
            1, "/rocinante.v1.Cluster/OpenSession", cluster_pb2.OpenSessionRequest(), cluster_pb2.OpenSessionResponse
        )
        self._session = opened.session
        self._number = number
        self._random = random.Random(SEED + number)
        self._endpoints = cluster.endpoints()[number % 3 :] + cluster.endpoints()[: number % 3]
        self._seqs = itertools.count(1)
        self._won = {}
        self._checked = {}
        self._released = {}
        self.permanent = []
        """For each permanent flow, whether this balancer won it, and the backend in the response."""
        self.counts = Counter()

    @property
    def owned(self):
        return self._won | self._checked

    def run(self, stopped):
        with closing(RetryingStream(self._endpoints)) as stream:
            while not stopped.is_set():
                self._run_round(stream)
            self.counts["retries"] = stream.retries

    def _run_round(self, stream):
        wanted = [flow for flow in (*self._released, *self._random.sample(CONTESTED, 3)) if flow not in self.owned]
        releases = {flow: self._wrap(delete=release(flow)) for flow in self._checked}
        checks = {flow: self._claim(flow) for flow in self._won}
        claims = {flow: self._claim(flow) for flow in dict.fromkeys(wanted)}
        permanent = self._claim(make_flow(len(self.permanent)))
        requests = [*releases.values(), *checks.values(), *claims.values(), permanent, *self._released.values()]
        ack = min(request.seq for request in requests)
        for request in requests:
            request.ack = ack
        responses = stream.exchange(requests)

        for flow, request in (releases | self._released).items():
            assert responses[request.seq].delete.deleted == 1, f"{flow} was gone before its owner released it"
        for flow, request in checks.items():
            assert self._read_outcome(responses[request.seq]) == (False, self._won[flow]), f"the owner has lost {flow}"
        outcomes = {flow: self._read_outcome(responses[request.seq]) for flow, request in claims.items()}
        self._checked = self._won
        self._won = {flow: backend for flow, (has_won, backend) in outcomes.items() if has_won}
        self.counts.update(won=len(self._won), lost=len(claims) - len(self._won), repeated=len(self._released))
        self._released = releases
        self.permanent.append(self._read_outcome(responses[permanent.seq]))

    def _wrap(self, **operation):
        return pb.WriteFlowsRequest(session=self._session, seq=next(self._seqs), timeout_ms=1_000, **operation)

    def _claim(self, flow):
        request = self._wrap()
        request.update.CopyFrom(claim(flow, backend=self._get_backend(request.seq)))
        return request

    def _get_backend(self, seq):
        return f"{IPv4Address('10.0.0.0') + seq}:{8000 + self._number}"

    def _read_outcome(self, response):
        (stored,) = parse_lookup(FlowLookupResult(response.update.packed, response.update.index, 0))
        has_won = response.update.applied == b"\1"
        assert has_won == (stored.backend == self._get_backend(response.seq)), "a retry must return the first result"
        return has_won, stored.backend


def inject_faults(cluster, balancers, runs):
    def wait_for_progress():
        goals = {balancer: len(balancer.permanent) + ROUNDS_PER_PHASE for balancer in balancers}

        def has_progressed():
            for run in runs:
                if run.done():
                    run.result()
            return all(len(balancer.permanent) >= goal for balancer, goal in goals.items())

        cluster.wait_until(has_progressed, "all balancers make progress")

    wait_for_progress()
    for fail, repair in [(cluster.kill, cluster.start), (cluster.partition, cluster.heal)] * 2:
        cluster.wait_voting()
        fail(leader := cluster.wait_leader())
        cluster.wait_leader(other_than=leader)
        wait_for_progress()
        repair(leader)
        cluster.wait_applied()
        wait_for_progress()


def test_racing_streams_have_one_winner_and_lose_nothing(tmp_path):
    with closing(Network()) as network, PartitionableCluster(tmp_path, network) as cluster:
        cluster.start()
        cluster.wait_cluster_version(7)
        balancers = [Balancer(cluster, number) for number in range(BALANCERS)]
        stopped = threading.Event()
        with ThreadPoolExecutor(BALANCERS) as pool:
            runs = [pool.submit(balancer.run, stopped) for balancer in balancers]
            try:
                inject_faults(cluster, balancers, runs)
            finally:
                stopped.set()
        for run in runs:
            run.result()

        expected = {flow: backend for balancer in balancers for flow, backend in balancer.owned.items()}
        assert len(expected) == sum(len(balancer.owned) for balancer in balancers), "a flow has two owners"
        for number, row in enumerate(itertools.zip_longest(*(balancer.permanent for balancer in balancers))):
            wins, backends = zip(*filter(None, row), strict=True)
            assert (sum(wins), len(set(backends))) == (1, 1), row
            expected[make_flow(number)] = backends[0]
        with Client(cluster.endpoints(), timeout_s=WAIT_TIMEOUT_S) as client:
            assert [entry and entry.record.backend for entry in client.flows.get(list(expected))] == [
                *expected.values()
            ]
            assert client.flows.count().flows == len(expected)
        cluster.wait_equal_digests()
        counts = sum((balancer.counts for balancer in balancers), Counter())
        assert counts.keys() == {"won", "lost", "repeated", "retries"}
