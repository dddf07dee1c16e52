"""Tests the REST endpoints for membership changes, which correspond to `rocinante members`."""

from __future__ import annotations

import pytest

from rocinante.identity import format_id, server_id
from tests.integration.rest.harness import Rest

NEW = {"address": "2001:DB8:0::14", "port": 35002, "name": "node2", "rest": 8002}
NEW_ID = format_id(server_id("2001:db8::14", 35002))


def members(rest: Rest) -> list[tuple[str, bool, bool]]:
    found = rest.json("GET", "/v1/members")["members"]
    return [(member["name"], member["learner"], member["leader"]) for member in found]


def test_a_node_is_added_as_a_learner_promoted_and_removed(rest: Rest) -> None:
    answer = rest.http.post("/v1/members", json=NEW)
    assert (answer.status_code, answer.json()["members"][1]["id"]) == (201, NEW_ID)
    assert answer.json()["members"][1]["endpoint"] == "[2001:db8::14]:35002"
    assert int(answer.headers["rocinante-index"]) == rest.node.status().commit
    assert members(rest) == [("node1", False, True), ("node2", True, False)]
    rest.json("POST", f"/v1/members/{NEW_ID}/promote", json={})
    assert members(rest) == [("node1", False, True), ("node2", False, False)]
    assert "id: node2 is a voter already" in rest.error("POST", "/v1/members/node2/promote", 409, json={})
    rest.json("DELETE", "/v1/members/[2001:db8::14]:35002")
    assert members(rest) == [("node1", False, True)]
    assert "the last member cannot be removed" in rest.error("DELETE", "/v1/members/node1", 409)


def test_a_voter_at_once_and_a_name_from_the_address(rest: Rest) -> None:
    rest.json("POST", "/v1/members", 201, json={"address": "127.0.0.1", "port": 35003, "voter": True})
    assert members(rest)[1] == ("127.0.0.1:35003", False, False)
    rest.json("DELETE", "/v1/members/127.0.0.1:35003")


@pytest.mark.parametrize(
    ("change", "says"),
    [
        ({"address": "10.1"}, "address: '10.1' is not a valid IP address, and a host name must not end with a numeric label"),
        ({"address": "node4.example:1"}, "address: 'node4.example:1' is not a valid IPv6 address, and must not include a port"),
        ({"address": None}, "address: is missing"),
        ({"port": None}, "port: is missing"),
        ({"port": 0}, "port: must be a port from 1 to 65535, not 0"),
        ({"port": True}, "port: must be an integer"),
        ({"port": "35002"}, "port: must be an integer"),
        ({"rest": 65536}, "rest: must be a port from 0 to 65535, not 65536"),
        ({"rest": -1}, "rest: must be a port from 0 to 65535, not -1"),
        ({"name": "a" * 64}, "name: must be printable and at most 63 bytes long"),
        ({"name": "a\nb"}, "name: must be printable and at most 63 bytes long"),
        ({"voter": 1}, "voter: must be true or false"),
        ({"learner": True}, "learner: is not a field of this request; valid fields: address, port, name, rest, voter"),
    ],
)
def test_a_wrong_description_adds_nobody(shared: Rest, change: dict[str, object], says: str) -> None:
    body = {name: value for name, value in (NEW | change).items() if value is not None}
    assert says in shared.error("POST", "/v1/members", 400, json=body)
    assert members(shared) == [("node1", False, True)]


def test_a_wrong_time_limit_adds_nobody(shared: Rest) -> None:
    headers = {"Rocinante-Timeout-Ms": "0"}
    assert "Rocinante-Timeout-Ms: must be between" in shared.error(
        "POST", "/v1/members", 400, json=NEW, headers=headers
    )
    assert members(shared) == [("node1", False, True)]


@pytest.mark.parametrize("member", ["node9", "0", "00000000000000ff", "x", "%20"])
def test_who_is_no_member_is_neither_promoted_nor_removed(shared: Rest, member: str) -> None:
    assert "is not a member; the members are node1" in shared.error("DELETE", f"/v1/members/{member}", 404)
    assert "is not a member; the members are node1" in shared.error("POST", f"/v1/members/{member}/promote", 404, json={})


def test_another_page_cannot_have_a_member_promoted(rest: Rest) -> None:
    rest.json("POST", "/v1/members", 201, json=NEW)
    says = rest.error("POST", "/v1/members/node2/promote", 400, content=b"{}", headers={"Content-Type": "text/plain"})
    assert "content-type: must be application/json" in says
    assert members(rest)[1] == ("node2", True, False)


def test_without_a_leader_503_and_nothing_changes(rest: Rest) -> None:
    rest.node.be_without_leader()
    assert "UNAVAILABLE no leader" in rest.error("POST", "/v1/members", 503, json=NEW)
    assert len(rest.json("GET", "/v1/members")["members"]) == 1
