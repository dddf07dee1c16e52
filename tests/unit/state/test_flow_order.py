"""Tests for the causal order of flow writes, capacity accounting and replica digests."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from rocinante.flows import encode_batch, packed, times_ms
from rocinante.state.command import Kind
from rocinante.state.links.commands import encode_incarnation
from rocinante.state.machine import StateMachine
from rocinante.state.versions import encode_rules
from rocinante.tables.events import FlowChanges
from rocinante.tables.flow_commands import encode_end, encode_put
from tests.unit.state.harness import content, digest
from tests.unit.state.link_helpers import Cluster, delete, flow, gone, imports, linked, put, puts, table


def found(cluster, record):
    """Looks up the flow and returns its origin, deadline and timestamp."""
    entry = cluster.machine.flows_get([record.key], 0)[0]
    return entry and (entry.origin, *times_ms(entry.value))


def reloaded(cluster):
    machine = StateMachine()
    machine.restore(content(cluster.machine))
    return machine


@pytest.mark.parametrize("form", ["single", "fixed", "packed", "variable"])
def test_put_wins_over_a_record_from_a_faster_clock(form):
    here, more = linked(), {"backend_name": "web"} if form == "variable" else {}
    imports(here, puts(flow(1, 500)))
    records = [flow(n, 100 + n, 900, **more) for n in range(1, 2 if form == "single" else 7)]
    (batch,) = encode_batch(records)
    here.do(Kind.FLOW_PUT, encode_put("dc2", packed(batch) if form == "packed" else batch))
    assert found(here, flow(1)) == ("dc2", 900, 501)
    assert [found(here, record)[2] for record in records[1:]] == [record.updated_ms for record in records[1:]]
    imports(here, gone(flow(1, 500)))
    put(here, "dc2", flow(1, 101))
    imports(here, gone(flow(1, 500), origin="dc3"), origin="dc3")
    assert found(here, flow(1)) == ("dc2", 0, 500), "a late deletion of the replaced record must not delete the new one"


def test_put_after_a_recovery_wins_over_the_recovered_record():
    here = linked()
    imports(here)
    put(here, "dc2", flow(1, 500))
    links = here.machine.links
    links.history = links.history.restored(7, 1)
    put(here, "dc2", flow(1, 100), flow(2, 100))
    assert (found(here, flow(1)), found(here, flow(2))) == (("dc2", 0, 502), ("dc2", 0, 100))


def test_rules_4_keep_the_timestamp_of_the_writer():
    here = Cluster()
    here.machine.move_on(next(here._indexes), 1, encode_rules(4))
    here.do(Kind.LINK_INCARNATION, encode_incarnation(7))
    imports(here, puts(flow(1, 500)))
    put(here, "dc2", flow(1, 100))
    assert found(here, flow(1)) == ("dc1", 0, 500)


def test_deletion_stops_a_record_that_arrives_later():
    here = linked()
    imports(here)
    put(here, "dc2", flow(1, 10), flow(2, 10))
    assert here.do(Kind.FLOW_END, encode_end(50, "", [flow(n).key for n in (1, 2, 3)])) == 2
    restarted = Cluster(reloaded(here))
    for cluster in (here, restarted):
        imports(cluster, puts(flow(1, 49), flow(2, 51)))
        assert found(cluster, flow(1)) is None
        assert found(cluster, flow(2)) == ("dc1", 0, 51)
    assert digest(here.machine) == digest(restarted.machine)


def test_put_keeps_its_timestamp_after_an_earlier_local_deadline():
    here = linked()
    imports(here)
    put(here, "dc2", flow(1, 10, 900), flow(2, 10))
    here.do(Kind.FLOW_END, encode_end(50, "", [flow(2).key]))
    put(here, "dc2", flow(1, 500, 800))
    restarted = Cluster(reloaded(here))
    for cluster in (here, restarted):
        put(cluster, "dc2", flow(1, 100, 800), flow(2, 20))
        assert found(cluster, flow(1)) == ("dc2", 800, 100)
        assert found(cluster, flow(2)) == ("dc2", 0, 50), "a tombstone still raises the timestamp"
    assert digest(here.machine) == digest(restarted.machine)


def test_index_to_have_includes_the_deletion_of_an_imported_flow():
    here = linked()
    imports(here, puts(flow(1, 10)))
    put(here, "dc2", flow(2, 10))
    assert here.do(Kind.FLOW_END, encode_end(50, "", [flow(1).key])) == 1
    index = here.machine.position.index
    assert here.machine.index_to_have("dc2", index) == index


def test_imported_deletion_stops_a_record_from_a_third_datacenter():
    here = linked()
    imports(here, gone(flow(1, 50), origin="dc3"), origin="dc3")
    imports(here, puts(flow(1, 49)))
    assert found(here, flow(1)) is None


def test_capacity_counts_each_flow_once():
    chance, here = random.Random(1), linked()
    for step in range(300):
        records = [flow(chance.randrange(30), step, backend_name=chance.choice(("", "web"))) for _ in range(4)]
        origin = chance.choice(("dc1", "dc3"))
        match chance.randrange(7):
            case 0 | 1:
                put(here, "dc2", *records)
            case 2 | 3:
                imports(here, puts(*records), origin=origin)
            case 4:
                imports(here, gone(*records), origin=origin)
            case 5:
                delete(here, "dc2", *records)
            case _:
                here.do(Kind.FLOW_END, encode_end(step, "", [records[0].key]))
        distinct = {key for name in ("dc1", "dc2", "dc3") for key in table(here.machine, name)}
        assert here.machine.flows_usage()[0] == len(distinct)
        if step % 30 == 0:
            assert reloaded(here).flows_usage() == here.machine.flows_usage()


def computed(frozen):
    while frozen.step():
        pass
    frozen.close()
    return frozen


RECORDS = [flow(n, 5, 9000, backend_name="web" * (n % 3 == 0)) for n in range(1, 200)]


def differences(copied: list[FlowChanges], *ended):
    source, here = linked(), linked()
    put(source, "dc1", *RECORDS, flow(300, 5, 1000))
    frozen = source.machine.flows_digest("dc1", 1000)
    delete(source, "dc1", *RECORDS[:50])
    put(source, "dc1", flow(60, 6), flow(400))
    imports(here, copied)
    if ended:
        here.do(Kind.FLOW_END, encode_end(6, "", [record.key for record in ended]))
    return computed(here.machine.flows_digest("dc1", 1000)).differences(computed(frozen).buckets)


def test_digest_ignores_row_order_later_writes_and_ended_flows():
    assert differences(puts(*reversed(RECORDS))) == 0
    assert differences(puts(*RECORDS), RECORDS[4]) == 0


@pytest.mark.parametrize(
    "change", [{"mark": 1}, {"updated_ms": 6}, {"deadline_ms": 9001}, {"bytes_reply": 1 << 63}, {"backend_name": "wex"}]
)
@pytest.mark.parametrize("number", [0, 2, 6])
def test_digest_finds_a_changed_field(change, number):
    assert differences(puts(*RECORDS) + puts(replace(RECORDS[number], **change))) == 1


def test_digest_finds_a_missing_and_an_extra_flow():
    assert differences(puts(*RECORDS[1:])) == 1
    assert differences(puts(*RECORDS, flow(500))) == 1
