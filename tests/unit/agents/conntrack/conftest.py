"""Hypothesis as these tests need it: no limit on time, because other work on the machine would fail it."""

from __future__ import annotations

from hypothesis import HealthCheck, settings

settings.register_profile("conntrack", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("conntrack")
