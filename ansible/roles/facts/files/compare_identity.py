"""Compares the inventory with the reports of read_identity.py. Runs on the control machine, with Ansible's Python.

Reads a JSON list of nodes from stdin, and prints a result for each host. The identity in a data directory overrides the
YAML, which an earlier run may have overwritten. The REST port is not part of the identity.
"""

from __future__ import annotations

import ipaddress
import json
import sys
from collections.abc import Iterator
from contextlib import suppress
from hashlib import blake2b
from pathlib import PurePath
from typing import Any, Final

import yaml

REMEDIES: Final = {
    "rocinante_cluster": "To rename a cluster, install a new one and restore a backup into it",
    "rocinante_datacenter": "To move a host to another datacenter, run remove_node.yml, change the inventory, "
    "and run add_node.yml",
}
MANAGED_HEADER: Final = "# Written by Ansible"
NODE_REMEDY: Final = "To change it, run remove_node.yml with the old value, then add_node.yml with the new one"


def normalize(address: object) -> str:
    try:
        return str(ipaddress.ip_address(str(address)))
    except ValueError:
        return str(address).removesuffix(".").lower()


def node_id(address: str, port: int) -> str:
    """Computes a node's ID as rocinante/identity.py does."""
    endpoint = f"[{address}]:{port}" if ":" in address else f"{address}:{port}"
    return blake2b(endpoint.encode(), digest_size=8).hexdigest()


class Node:
    """A node of the inventory, with the report of its host."""

    def __init__(self, entry: dict[str, Any]) -> None:
        self.host: str = entry["host"]
        self.name, self.datacenter = str(entry["name"]), str(entry["datacenter"])
        self.cluster = str(entry["cluster"])
        """Empty if the inventory has none, which only the playbooks that write the configuration need."""
        self.address, self.port = normalize(entry["address"]), int(entry["port"])
        self.id = node_id(self.address, self.port)
        self.unreachable: bool = entry["unreachable"]
        report = json.loads(entry["report"] or "{}")
        self.units: list[str] = report.get("units", [])
        self.directories: list[dict[str, Any]] = report.get("directories", [])
        self.has_tokens: bool = report.get("has_tokens", False)
        self.is_managed: bool = (report.get("yaml") or MANAGED_HEADER).startswith(MANAGED_HEADER)
        self.configured: dict[str, Any] = {}
        self.controllers: dict[str, tuple[str, int]] = {}
        with suppress(yaml.YAMLError, KeyError, TypeError, ValueError):  # the next run replaces a damaged file
            cluster = yaml.load(report.get("yaml", ""), yaml.BaseLoader)["artifact"]["cluster"]
            self.controllers = {
                each.get("name", ""): (normalize(each["address"]), int(each["port"])) for each in cluster["controllers"]
            }
            self.configured = cluster
        self.joins: bool = entry["joins"]
        self.limited_out: bool = entry["limited_out"]
        self.may_start_over: bool = entry.get("may_start_over", False)

    def has_name_of(self, directory: dict[str, Any]) -> bool:
        names = (self.name, f"{directory['cluster']}-{self.name}", f"{self.name}-{self.id}")
        return PurePath(directory["path"]).name in names

    def owns(self, directory: dict[str, Any]) -> bool:
        """Checks whether the node would start with this directory."""
        is_used = directory["in_place"] or self.has_name_of(directory)
        return bool(directory["node"] == self.id and is_used)


def find_data(node: Node, nodes: list[Node]) -> dict[str, Any] | None:
    """Returns the directory with the data of the host's node, whatever the inventory calls that node."""
    # Two hosts of the inventory may be one machine.
    claimed = [each for other in nodes if other is not node for each in other.directories if other.owns(each)]
    candidates = (
        [each for each in node.directories if PurePath(each["path"]).name == node.name]
        + [each for each in node.directories if node.owns(each)]
        + [each for each in node.directories if PurePath(each["path"]).name in node.units and each not in claimed]
    )
    return candidates[0] if candidates else None


def find_endpoint(identifier: str, node: Node, nodes: list[Node]) -> tuple[str, int] | None:
    """Finds the address and port from which an ID was computed. The YAML may have neither any more."""
    known = [(node.address, node.port), *(each for other in nodes for each in other.controllers.values())]
    for address, port in ((address, port) for address, _ in set(known) for port in {port for _, port in known}):
        if node_id(address, port) == identifier:
            return address, port
    ports = (port for port in range(1, 65536) if node_id(node.address, port) == identifier)
    return next(((node.address, port) for port in ports), None)


def describe(node: Node, source: str, stored: dict[str, object]) -> Iterator[str]:
    """Yields a message for each stored value that differs from the inventory. Empty values are unknown."""
    expected = {
        "rocinante_cluster": node.cluster,
        "rocinante_datacenter": node.datacenter,
        "rocinante_name": node.name,
        "rocinante_address": node.address,
        "rocinante_port": node.port,
    }
    for variable, value in stored.items():
        if value and expected[variable] and value != expected[variable]:
            yield (
                f"{node.host}: {variable} is {expected[variable]} in the inventory, but {value} in {source}. "
                f"This value is permanent: set {variable} to {value}. {REMEDIES.get(variable, NODE_REMEDY)}."
            )


def compare_data(node: Node, data: dict[str, Any], nodes: list[Node]) -> Iterator[str]:
    stored = {"rocinante_cluster": data["cluster"], "rocinante_datacenter": data["datacenter"]}
    # After a rename by hand only the new unit is enabled, and a directory that is a mount point keeps its old name.
    if not node.has_name_of(data) and node.units != [node.name]:
        stored["rocinante_name"] = PurePath(data["path"]).name
    if data["node"] != node.id:
        if endpoint := find_endpoint(data["node"], node, nodes):
            stored["rocinante_address"], stored["rocinante_port"] = endpoint
        else:
            yield (
                f"{node.host}: rocinante_address and rocinante_port are {node.address} and {node.port} in the "
                f"inventory (node id {node.id}), but {data['path']} belongs to node {data['node']}. These values are "
                f"permanent: set those that `rocinante members list` shows for that id. {NODE_REMEDY}."
            )
    yield from describe(node, f"{data['path']}/identity.json", stored)


def compare_yaml(node: Node, peers_have_data: bool) -> Iterator[str]:
    """Compares a node without data: it has lost its disk, has never started, or keeps its state in memory."""
    stored: dict[str, object] = {}
    if not peers_have_data:
        stored["rocinante_cluster"] = node.configured.get("name")
        stored["rocinante_datacenter"] = node.configured.get("datacenter")
    if node.name in node.controllers:
        stored["rocinante_address"], stored["rocinante_port"] = node.controllers[node.name]
    else:
        names = (name for name, endpoint in node.controllers.items() if endpoint == (node.address, node.port))
        stored["rocinante_name"] = next(names, "")
    for message in describe(node, "its rocinante.yaml", stored):
        yield f"{message} If that file is wrong, delete it: the host has no data."


def compare_new_host(node: Node, nodes: list[Node], data: dict[str, dict[str, Any]]) -> Iterator[str]:
    """Compares the cluster name of a host without data with that of its datacenter, or else of any other one."""
    peers = [other for other in nodes if other.datacenter == node.datacenter]
    for group in (peers, nodes):
        others = [other for other in group if other is not node]
        names = {data[other.host]["cluster"]: other.host for other in others if other.host in data}
        names = names or {
            other.configured.get("name"): other.host for other in others if other.configured and not other.joins
        }
        if names:
            if node.cluster not in names:
                name, host = next(iter(names.items()))
                yield from describe(node, f"the cluster of {host}", {"rocinante_cluster": name})
            return
    first = peers[0]
    if node.cluster and first.cluster and node.cluster != first.cluster:
        yield (
            f"{node.host}: rocinante_cluster is {node.cluster} in the inventory, but {first.cluster} for {first.host} "
            "in the same datacenter. Set it to one value for all hosts."
        )


def bootstrap_blocker(node: Node, nodes: list[Node], data: dict[str, dict[str, Any]]) -> str:
    """Returns the reason why a host must not start while no member responds; "" if it may."""
    peers = [other for other in nodes if other.datacenter == node.datacenter and other is not node]
    established = [other for other in peers if other.host in data or other.configured]
    if node.host in data or any((node.address, node.port) in other.controllers.values() for other in established):
        return ""
    if established:
        return f"{established[0].host} belongs to a cluster that does not list {node.host} as a member"
    if not node.configured and (unreachable := [other.host for other in peers if other.unreachable]):
        return f"{', '.join(unreachable)} cannot be reached, and may have a cluster that {node.host} is not a member of"
    return ""


def may_have_state(node: Node, nodes: list[Node]) -> bool:
    """Returns whether a node may hold state of a cluster that has formed."""
    if node.unreachable or not node.is_managed or node.configured.get("storage", {}).get("engine") == "memory":
        return True
    data = find_data(node, nodes)
    return any(not each["is_new"] for each in node.directories if each["in_place"] or each is data)


def forget_unformed_clusters(nodes: list[Node]) -> dict[str, dict[str, list[str]]]:
    """Discards what the hosts have stored about failed first deployments. Returns what each host must remove."""
    kept = {
        node.datacenter for node in nodes if not node.may_start_over or node.limited_out or may_have_state(node, nodes)
    }
    leftovers = {}
    for node in nodes:
        if node.datacenter not in kept and (node.configured or node.has_tokens):
            paths = [each["path"] for each in node.directories if each["is_new"] and each["in_place"]]
            leftovers[node.host] = {"units": node.units, "directories": paths}
            node.units = []
            node.directories = []
            node.configured = {}
            node.controllers = {}
    return leftovers


def compare(nodes: list[Node]) -> dict[str, dict[str, Any]]:
    leftovers = forget_unformed_clusters(nodes)
    # Ignore the stored identity of a retired host if it is being added again or is excluded from the run.
    retired = [node for node in nodes if (node.joins or node.limited_out) and not node.units]
    data = {
        node.host: found
        for node in nodes
        if not (node.joins and node in retired) and (found := find_data(node, nodes)) is not None
    }
    results = {}
    for node in nodes:
        problems: list[str] = []
        if node.host in data and node not in retired:
            problems += compare_data(node, data[node.host], nodes)
        elif node not in retired:
            peers_have_data = any(other.host in data for other in nodes if other.datacenter == node.datacenter)
            problems += compare_yaml(node, peers_have_data)
        if node.host not in data and not node.limited_out:
            problems += compare_new_host(node, nodes, data)
        results[node.host] = {
            "problems": problems,
            "directories": [each["path"] for each in node.directories if node.owns(each)],
            "doubt": bootstrap_blocker(node, nodes, data),
            "is_new": node.host in data and data[node.host]["is_new"],
            "leftovers": leftovers.get(node.host, {}),
        }
    return results


if __name__ == "__main__":
    print(json.dumps(compare([Node(entry) for entry in json.load(sys.stdin)])))
