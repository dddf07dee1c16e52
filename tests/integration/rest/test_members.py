"""Tests the REST endpoints for membership changes, which correspond to `rocinante members`."""

import pytest

from rocinante.identity import format_id, server_id
from rocinante.server.interfaces import build_member
from tests.integration.rest.harness import RestHarness

NEW_MEMBER = {"address": "2001:DB8:0::14", "port": 35002, "name": "node2", "rest": 8002}
NEW_MEMBER_ID = format_id(server_id("2001:db8::14", 35002))


def list_members(rest: RestHarness) -> list[tuple[str, bool, bool]]:
    member_list = rest.json("GET", "/v1/members")["members"]
    return [(member["name"], member["learner"], member["leader"]) for member in member_list]


def test_member_is_added_promoted_and_removed(rest: RestHarness) -> None:
    response = rest.http.post("/v1/members", json=NEW_MEMBER)
    assert (response.status_code, response.json()["members"][1]["id"]) == (201, NEW_MEMBER_ID)
    assert response.json()["members"][1]["endpoint"] == "[2001:db8::14]:35002"
    assert int(response.headers["rocinante-index"]) == rest.node.status().commit
    assert list_members(rest) == [("node1", False, True), ("node2", True, False)]
    rest.json("POST", f"/v1/members/{NEW_MEMBER_ID}/promote", json={})
    assert list_members(rest) == [("node1", False, True), ("node2", False, False)]
    assert "id: node2 is a voter already" in rest.error("POST", "/v1/members/node2/promote", 409, json={})
    rest.json("DELETE", "/v1/members/[2001:db8::14]:35002")
    assert list_members(rest) == [("node1", False, True)]
    assert "the last member cannot be removed" in rest.error("DELETE", "/v1/members/node1", 409)


def test_voter_is_added_directly_with_default_name(rest: RestHarness) -> None:
    rest.json("POST", "/v1/members", 201, json={"address": "127.0.0.1", "port": 35003, "voter": True})
    assert list_members(rest)[1] == ("127.0.0.1:35003", False, False)
    rest.json("DELETE", "/v1/members/127.0.0.1:35003")


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (
            {"address": "10.1"},
            "address: '10.1' is not a valid IP address, and a host name must not end with a numeric label",
        ),
        (
            {"address": "node4.example:1"},
            "address: 'node4.example:1' is not a valid IPv6 address, and must not include a port",
        ),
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
def test_invalid_member_is_not_added(shared: RestHarness, change: dict[str, object], expected: str) -> None:
    body = {name: value for name, value in (NEW_MEMBER | change).items() if value is not None}
    assert expected in shared.error("POST", "/v1/members", 400, json=body)
    assert list_members(shared) == [("node1", False, True)]


def test_invalid_timeout_header_adds_no_member(shared: RestHarness) -> None:
    headers = {"Rocinante-Timeout-Ms": "0"}
    assert "Rocinante-Timeout-Ms: must be between" in shared.error(
        "POST", "/v1/members", 400, json=NEW_MEMBER, headers=headers
    )
    assert list_members(shared) == [("node1", False, True)]


@pytest.mark.parametrize("member", ["node9", "0", "00000000000000ff", "x", "%20"])
def test_unknown_member_cannot_be_promoted_or_removed(shared: RestHarness, member: str) -> None:
    assert "is not a member; the members are node1" in shared.error("DELETE", f"/v1/members/{member}", 404)
    assert "is not a member; the members are node1" in shared.error(
        "POST", f"/v1/members/{member}/promote", 404, json={}
    )


def test_lagging_node_finds_new_member(rest: RestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    def catch_up(**options):
        rest.node.add_member(build_member("127.0.0.1", 35002, name="node2", rest=0), voter=False).result()
        return read(**options)

    read = rest.node.read
    monkeypatch.setattr(rest.node, "read", catch_up)
    assert len(rest.json("DELETE", "/v1/members/node2")["members"]) == 1


def test_cross_site_form_cannot_promote_member(rest: RestHarness) -> None:
    rest.json("POST", "/v1/members", 201, json=NEW_MEMBER)
    message = rest.error(
        "POST", "/v1/members/node2/promote", 400, content=b"{}", headers={"Content-Type": "text/plain"}
    )
    assert "content-type: must be application/json" in message
    assert list_members(rest)[1] == ("node2", True, False)


def test_add_member_without_leader_returns_503(rest: RestHarness) -> None:
    rest.node.be_without_leader()
    assert "UNAVAILABLE no leader" in rest.error("POST", "/v1/members", 503, json=NEW_MEMBER)
    assert len(rest.json("GET", "/v1/members")["members"]) == 1
