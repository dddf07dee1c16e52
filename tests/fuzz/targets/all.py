"""Registry of all fuzz targets by name."""

from __future__ import annotations

from typing import Final

from tests.fuzz.targets import (
    FuzzTarget,
    agents,
    config,
    flow_requests,
    flow_rounds,
    flows,
    haproxy,
    ipvs,
    native,
    peers,
    rest,
    storage,
    texts,
    wire,
)

TARGETS: Final[dict[str, FuzzTarget]] = {
    target.name: target
    for module in (
        peers,
        storage,
        flows,
        flow_requests,
        flow_rounds,
        native,
        config,
        rest,
        agents,
        haproxy,
        ipvs,
        texts,
        wire,
    )
    for target in module.TARGETS
}
