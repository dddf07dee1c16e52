"""The registry of the mutants of Raft, the links and the gateways, by name."""

from typing import Final

from tests.mutation.mutant import Mutant
from tests.mutation.mutants_elections import ELECTIONS
from tests.mutation.mutants_gateway_load import GATEWAY_LOAD
from tests.mutation.mutants_gateways import GATEWAYS
from tests.mutation.mutants_leader import MEMBERSHIP, READS_AND_TRANSFER
from tests.mutation.mutants_link_decisions import LINK_DECISIONS
from tests.mutation.mutants_link_flows import LINK_FLOWS
from tests.mutation.mutants_link_keys import LINK_KEYS
from tests.mutation.mutants_link_reserves import LINK_RESERVES
from tests.mutation.mutants_link_streams import LINK_STREAMS
from tests.mutation.mutants_links import LINKS
from tests.mutation.mutants_log import REPLICATION, SNAPSHOTS
from tests.mutation.mutants_node import NODE

MUTANTS: Final[dict[str, Mutant]] = {
    mutant.name: mutant
    for mutant in (
        *(*ELECTIONS, *REPLICATION, *SNAPSHOTS, *MEMBERSHIP, *READS_AND_TRANSFER, *NODE),
        *(*LINKS, *LINK_STREAMS, *LINK_FLOWS, *LINK_DECISIONS, *LINK_KEYS, *LINK_RESERVES),
        *GATEWAYS,
        *GATEWAY_LOAD,
    )
}
