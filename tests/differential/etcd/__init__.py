"""Differential tests that send the same requests to a real etcd and to a Rocinante cluster and compare the responses.

Each seed generates a short scenario of operations on keys, transactions, leases, watches, locks, elections and users
(`generator.py`). The scenario runs against both servers (`runner.py`), and the values, status codes, messages and
revisions of all responses are compared. A failing scenario is minimized (`shrinking.py`). The accepted differences are
listed by name in `differences.py`.

    make etcd-alike SEEDS=10000                       # against Debian's etcd
    make etcd-alike ARGS="--seed 77"                  # one scenario, step by step
"""
