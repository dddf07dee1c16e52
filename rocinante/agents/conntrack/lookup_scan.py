"""A scan that looks up the open flows one by one, and so costs nothing for the closed connections in the table.

It finds no entry without a flow. Of the young flows (young_flows.py), it looks up only the exchanges that have not
settled. The records of the others are current."""

from collections.abc import Iterator, Sequence
from itertools import batched

from rocinante.agents.conntrack.constants import INSTALL_BATCH_SIZE
from rocinante.agents.conntrack.ctnetlink import CtnetlinkClient
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.flow_table import FlowTable
from rocinante.agents.conntrack.layout import TIME_WAIT
from rocinante.agents.conntrack.local_flows import LocalFlows
from rocinante.agents.conntrack.record_codec import record_to_entry
from rocinante.flows.layout import STATE_OFFSET


def look_up_open_flows(
    ctnetlink: CtnetlinkClient, local_flows: LocalFlows, exchanges: Sequence[bytes], *, lists_young: bool
) -> Iterator[list[ConntrackEntry]]:
    """Updates a batch of flows in each step, and yields their entries. `ctnetlink` must decode them as a dump does.

    With `lists_young`, it also yields the entries that the records of the other open young flows describe."""
    table = local_flows.table
    keys = [key for key, flow in table.flows.items() if flow.value[STATE_OFFSET] != TIME_WAIT]
    omitted = [*table.young.exchanges, *(table.young.open.keys() - exchanges)] if lists_young else []
    for batch in batched([*keys, *exchanges], INSTALL_BATCH_SIZE, strict=False):
        entries = list(ctnetlink.look_up(_list_entries(table, batch, 0)).values())
        for entry in entries:
            local_flows.on_scanned_entry(entry)
        yield entries
    for batch in batched(omitted, INSTALL_BATCH_SIZE, strict=False):
        yield _list_entries(table, batch, table.now_ms + table.grace_ms)


def _list_entries(table: FlowTable, keys: Sequence[bytes], until_ms: int) -> list[ConntrackEntry]:
    """Returns the entries that the records of these flows describe, if they last until this time."""
    values = ((key, table.get_value(key)) for key in keys)
    return [entry for key, value in values if value is not None and (entry := record_to_entry(key, value, until_ms))]
