"""Golden files of all generated configurations, so that a change to a generator shows in the diff.

`python -m tests.golden` records them again. They prove no rule: tests/differential/proxies does that."""
