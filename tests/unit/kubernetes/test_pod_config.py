"""Tests of the configuration generated for a pod that the cluster's YAML does not list: it adds one node and changes
nothing else."""

from dataclasses import replace
from pathlib import Path

import pytest

from rocinante.config import load_config
from rocinante.kubernetes import add_nodes_to_yaml, find_unlisted_pods

YAML_HEADER = """\
# a comment that resembles YAML: {with: braces}
artifact:
  cluster:
    name: app
    rotation: {mode: off}
"""
YAML_STYLES = {
    "flow mappings": YAML_HEADER
    + """\
    controllers:
      - {name: app-0, address: 127.0.0.11, port: 35001, rest: 8001}
      - {name: app-1, address: 127.0.0.12, port: 35001, rest: 8001}
    log: {level: debug}
""",
    "block mappings": YAML_HEADER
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
    "flow sequence": YAML_HEADER
    + """\
    log: {level: debug}
    controllers: [{name: app-0, address: 127.0.0.11, port: 35001, rest: 8001},
      {name: app-1, address: 127.0.0.12, port: 35001, rest: 8001}]
""",
}


@pytest.mark.parametrize("text", YAML_STYLES.values(), ids=YAML_STYLES)
@pytest.mark.parametrize("line_ending", ["\n", "\r\n"], ids=["LF", "CRLF"])
def test_adding_pod_to_config_leaves_other_settings_unchanged(tmp_path: Path, text: str, line_ending: str) -> None:
    file, copy = tmp_path / "cluster.yaml", tmp_path / "copy.yaml"
    file.write_bytes(b"\xef\xbb\xbf" * (line_ending != "\n") + text.replace("\n", line_ending).encode())
    before, _ = load_config(file)
    copy.write_text(add_nodes_to_yaml(file, {"app-3": "127.0.0.14"}), newline="")
    after, _ = load_config(copy)
    added = after.find_node("app-3")
    assert added is not None
    assert (added.endpoint, added.rest_endpoint) == ("127.0.0.14:35001", "127.0.0.14:8001")
    assert replace(after, controllers=before.controllers) == before
    assert set(after.controllers) == {added, *before.controllers}


@pytest.mark.parametrize("auth", ["", "    auth:\n", "    auth: {audit: log}\n", "    auth: {secretFile: /etc/own}\n"])
def test_copy_in_another_directory_keeps_the_secret_and_the_access_file(tmp_path: Path, auth: str) -> None:
    file, copy = tmp_path / "config" / "cluster.yaml", tmp_path / "copy.yaml"
    file.parent.mkdir()
    for name in ("cluster.secret", "access.yaml"):
        file.with_name(name).touch()
    file.write_text(YAML_STYLES["flow mappings"] + auth)
    before, _ = load_config(file)
    copy.write_text(add_nodes_to_yaml(file, {"app-3": "127.0.0.14"}, before.auth.secret_file))
    assert load_config(copy)[0].auth == before.auth


def test_scale_up_adds_pods_to_config_until_node_count_is_odd() -> None:
    listed = {"app-0", "app-1", "app-2"}
    expected = {"app-3": "app-3.app.shop.svc", "app-4": "app-4.app.shop.svc"}
    assert find_unlisted_pods(listed, "app", 3, "app-3.app.shop.svc") == expected
    assert find_unlisted_pods(listed, "app", 4, "app-4.app.shop.svc") == expected
    assert find_unlisted_pods(listed, "app", 3, "192.0.2.3") == {"app-3": "192.0.2.3"}, (
        "the addresses of other pods cannot be derived from an IP address"
    )
