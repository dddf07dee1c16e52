"""Differential tests that run the same sites with a proxy's own stickiness and with the affinity agent.

Each test defines a site and sends requests. Every request goes to both proxies (`comparison.py`), and the client and
the backends must see the same in both cases, apart from what `differences.py` lists. The test then asserts that the
site's feature had its effect, so that two equally broken sites cannot pass.

The sites are written for the generated configuration. The *native* proxy defines the same upstreams or snippets with
its own stickiness (`deployments.py`).

`test_guarantees.py` takes the other direction: one site per proxy (`rules.py`), in each form (`forms.py`).
`test_promises.py` has the guarantees that need two datacenters (`fleet.py`)."""

import pytest

pytest.register_assert_rewrite(f"{__name__}.comparison", f"{__name__}.scenarios")
