"""The same calls to a real etcd and to a cluster: are the answers alike?

A seed draws a short life: keys, transactions, leases, watches, locks, elections, users (`generator.py`). Both places
play it (`runner.py`), and every answer is compared: values, codes, messages, revisions. A life that differs is made as
short as it can be (`shrinking.py`). What may differ stands in `differences.py`, by name.

    make etcd-alike SEEDS=10000                       # against Debian's etcd
    make etcd-alike ARGS="--seed 77"                  # one life, step by step
"""
