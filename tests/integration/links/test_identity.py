"""Tests that links reach only the intended datacenter, and of the procedures in docs/links.md that use backups."""

from pathlib import Path

import pytest

from rocinante.cli.main import run
from rocinante.client import Client
from rocinante.errors import NotApplied
from tests.integration.links.sites import (
    THREE_SITES,
    TIMERS,
    flow_versions,
    get_health_summary,
    linked_sites,
    make_records,
    make_tuples,
    preserve_disk,
    start_cluster,
    visible_flows,
    wait_converged,
    wait_equal,
    wait_in_sync,
    wait_link,
)
from tests.support.cluster import ADDRESS, Cluster
from tests.support.datacenters import Datacenters

pytestmark = pytest.mark.slow

FLOWS = flow_versions(range(20))


def link_to(name: str, cluster: Cluster) -> dict[str, object]:
    return {"name": name, "controllers": [{"address": ADDRESS, "port": cluster.nodes[1].grpc}]}


def set_links(cluster: Cluster, *links: dict[str, object]) -> None:
    cluster.options["datacenters"] = list(links)
    cluster.write_config(cluster.config)


def start_copy(original: Cluster, copy: Cluster) -> None:
    backup = str(copy.directory / "backup.snap")
    assert run(["snapshot", "save", backup, "-c", original.endpoint(1)]) == 0
    options = ["--config", str(copy.config), "--name", "node1", "--data-dir", str(copy.nodes[1].data)]
    assert run(["snapshot", "restore", backup, *options]) == 0
    start_cluster(copy)


def test_address_of_another_datacenter_is_refused(tmp_path: Path) -> None:
    with Datacenters(tmp_path, THREE_SITES, nodes=1, timers=TIMERS) as sites:
        set_links(sites["dc3"], link_to("dc1", sites["dc2"]), sites["dc3"].options["datacenters"][1])
        sites.start()
        link = wait_link(sites, "dc3", "dc1", state="refused")
        assert "the address listed for 'dc1' belongs to 'dc2'" in link["problem"]
        wait_equal(lambda: "belongs to 'dc2'" in get_health_summary(sites["dc3"]), True, "the status names the cause")
        wait_link(sites, "dc3", "dc2", state="live", outState="live")
        with pytest.raises(NotApplied, match="belongs to 'dc2'"):
            sites.clients("dc3").flows.put(make_records(FLOWS), until="applied:dc1")


def test_missing_reverse_link_is_named_as_cause(tmp_path: Path) -> None:
    with Datacenters(tmp_path, nodes=1, timers=TIMERS, links={"keys": ["a/"]}) as sites:
        set_links(sites["dc2"])
        sites.start()
        problem = "dc2 does not list dc1 under datacenters: add it there and reload"
        wait_link(sites, "dc1", "dc2", state="syncing", problem=problem, keysApart="")


def test_copy_with_same_name_is_reported_and_hides_no_outage(tmp_path: Path) -> None:
    with linked_sites(tmp_path) as sites:
        with Cluster(tmp_path / "copy", 1, timers=TIMERS, datacenters=[link_to("dc2", sites["dc2"])]) as copy:
            start_copy(sites["dc1"], copy)
            wait_link(sites, "dc2", "dc1", duplicated=True)
            wait_equal(lambda: "claim to be dc1" in get_health_summary(sites["dc2"]), True, "the status reports it")
            sites.partition("dc1", "dc2")
            wait_link(sites, "dc2", "dc1", outState="down", duplicated=True)
        wait_link(sites, "dc2", "dc1", duplicated=False)


def test_renamed_staging_copy_has_all_flows_and_cannot_change_production(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with linked_sites(tmp_path) as sites, Cluster(tmp_path / "copy", 1, name="staging", timers=TIMERS) as copy:
        sites.clients("dc1").flows.put(make_records(FLOWS)[:10])
        sites.clients("dc2").flows.put(make_records(FLOWS)[10:])
        wait_converged(sites, FLOWS)
        start_copy(sites["dc1"], copy)
        assert "warning" not in capsys.readouterr().err
        with Client(copy.endpoints()) as staging:
            assert visible_flows(staging) == FLOWS
            assert run(["link", "list", "-c", copy.endpoint(1)]) == 0
            assert "dc2: it is no longer in the configuration" in capsys.readouterr().out
            staging.flows.delete(make_tuples(FLOWS))
        set_links(sites["dc2"], link_to("dc1", copy))
        sites["dc2"].restart(1)
        assert "cluster name 'staging'" in wait_link(sites, "dc2", "dc1", state="refused")["problem"]
        wait_converged(sites, FLOWS)


def test_restoring_all_datacenters_undoes_a_deletion(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The backups have different ages, and dc3 has none."""

    def count_keys() -> list[int]:
        return [sum(sites.clients(name).kv.get(f"a/{key}") is not None for key in sites) for name in sites]

    with linked_sites(tmp_path, THREE_SITES, links={"keys": ["a/"]}) as sites:
        restores = [preserve_disk(sites["dc1"], "backup"), preserve_disk(sites["dc3"], "empty")]
        for offset, name in enumerate(sites):
            sites.clients(name).flows.put(make_records(FLOWS)[offset::3])
            sites.clients(name).kv.put(f"a/{name}", b"value")
        wait_converged(sites, FLOWS)
        wait_equal(count_keys, [3, 3, 3], "keys")
        restores.append(preserve_disk(sites["dc2"], "backup"))
        sites.clients("dc1").flows.delete(make_tuples(FLOWS))
        for name in sites:
            sites.clients("dc1").kv.delete(f"a/{name}")
        wait_converged(sites, {})
        wait_equal(count_keys, [0, 0, 0], "keys")

        for name in sites:
            sites[name].kill(1)
        for restore in restores:
            restore()
        assert "warning: this cluster is linked with dc2, dc3" in capsys.readouterr().err
        sites.start()
        wait_in_sync(sites)
        wait_converged(sites, FLOWS)
        wait_equal(count_keys, [3, 3, 3], "keys")
