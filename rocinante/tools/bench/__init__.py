"""Implementation of `rocinante bench`: load generators, and wrappers for the clusters and other programs under test.

Shared infrastructure, which the comparisons in tests/benchmarks use too:
- options: how a benchmark declares its command-line options
- harness: the cluster under load, and measurement stages
- worker_pool: the processes that generate load
- load: closed-loop and open-loop request generators
- flows: the load that writes flows
- payloads, synthetic_flows: the flow records that all loads use
- stats: percentiles, node metrics and reports
- clusters: local clusters and helper processes
- gateway_pairs: gateways that replicate with the agent or with conntrackd

Benchmarks:
- throughput, lookup, watch, mirror, kv: a single cluster
- failover, restart, datacenter_link: clusters that lose nodes or have datacenter links
- gateways, stick_tables, ratelimit: the agents

All load is sent over gRPC, so the results are what any client would see."""

__all__: list[str] = []
