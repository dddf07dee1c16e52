"""Tests of the configuration generated for a pod that the cluster's YAML does not list: it adds one node and changes
nothing else."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from rocinante.config import load_config
from rocinante.kubernetes import further_pods, with_controllers

HEAD = """\
# a comment that resembles YAML: {with: braces}
artifact:
  cluster:
    name: app
    rotation: {mode: off}
"""
FORMS = {
    "flow mappings": HEAD
    + """\
    controllers:
      - {name: app-0, address: 127.0.0.11, port: 35001, rest: 8001}
      - {name: app-1, address: 127.0.0.12, port: 35001, rest: 8001}
    log: {level: debug}
""",
    "block mappings": HEAD
    + """\
    controllers:
    - name: app-0    # the first
      address: 127.0.0.11
      port: 35001
      rest: 8001
    - name: app-1
      address: 127.0.0.12
      port: 35001
      rest: 8001
    log: {level: debug}
""",
    "flow sequence": HEAD
    + """\
    log: {level: debug}
    controllers: [{name: app-0, address: 127.0.0.11, port: 35001, rest: 8001},
      {name: app-1, address: 127.0.0.12, port: 35001, rest: 8001}]
""",
}


@pytest.mark.parametrize("text", FORMS.values(), ids=FORMS)
@pytest.mark.parametrize("ends", ["\n", "\r\n"], ids=["LF", "CRLF"])
def test_a_pod_has_its_own_line_and_all_others(tmp_path: Path, text: str, ends: str) -> None:
    file, copy = tmp_path / "cluster.yaml", tmp_path / "copy.yaml"
    file.write_bytes(b"\xef\xbb\xbf" * (ends != "\n") + text.replace("\n", ends).encode())
    before, _ = load_config(file)
    copy.write_text(with_controllers(file, {"app-3": "127.0.0.14"}), newline="")
    after, _ = load_config(copy)
    own = after.controller("app-3")
    assert own is not None
    assert (own.endpoint, own.rest_endpoint) == ("127.0.0.14:35001", "127.0.0.14:8001")
    assert replace(after, controllers=before.controllers) == before
    assert set(after.controllers) == {own, *before.controllers}


def test_the_pods_up_to_this_one_are_described_and_make_an_odd_number() -> None:
    known = {"app-0", "app-1", "app-2"}
    two = {"app-3": "app-3.app.shop.svc", "app-4": "app-4.app.shop.svc"}
    assert further_pods(known, "app", 3, "app-3.app.shop.svc") == two
    assert further_pods(known, "app", 4, "app-4.app.shop.svc") == two
    assert further_pods(known, "app", 3, "192.0.2.3") == {"app-3": "192.0.2.3"}, (
        "the addresses of other pods cannot be derived from an IP address"
    )
