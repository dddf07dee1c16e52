"""Registry of all fuzz targets by name."""

from typing import Final

from tests.fuzz.targets import (
    FuzzTarget,
    agents,
    config,
    conntrack,
    flow_requests,
    flows,
    haproxy,
    index,
    ipvs,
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
        index,
        config,
        conntrack,
        rest,
        agents,
        haproxy,
        ipvs,
        texts,
        wire,
    )
    for target in module.TARGETS
}
