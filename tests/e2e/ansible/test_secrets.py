"""Tests how the collection derives tokens and callers from the nodes. The molecule scenarios `default` and `upgrade`
do that with real hosts."""

import shutil
import subprocess
from pathlib import Path

import pytest
import yaml
from ansible.errors import AnsibleError
from ansible.parsing.vault import VaultLib, VaultSecret

from rocinante.flows.key import zone_for_group
from rocinante.server.auth.policy import hash_token
from tests.e2e.ansible.commands import COLLECTION
from tests.e2e.ansible.secret_site import AUTHORITY_STEPS, TLS_FILES, TOKEN_STEPS, Site, node_secrets
from tests.e2e.hosts.readme import format_script, list_steps
from tests.support.ca import CertificateAuthority

TCP = {"mqtt": {"protocol": "tcp", "backends": []}}
WEB = {"web": {"backends": []}}
FIRST, SECOND = "first-0123456789abcdef", "second-0123456789abcdef"
OPERATOR = "operator-0123456789abcdef"


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path / "site")


def get_agent_token(result):
    return result["agents"]["lb"]["token"]


def test_new_cluster_requires_tls_and_a_token_and_a_second_run_changes_nothing(site):
    result = site.deploy()
    assert {(node["tls"], node["plain"]) for node in result["nodes"].values()} == {("true", False)}
    site.assert_connected()
    assert site.find_accepting("") == ""
    assert site.plan(configured="abcd") == result | {
        "writes": [],
        "lines": [],
        "is_new": False,
        "nodes": site.plan(configured="abcd")["nodes"],
    }
    assert sorted(path.name for path in site.root.iterdir()) == list("abcd")
    assert {path.name for path in (site.root / "a").iterdir() if not path.stat().st_mode & 0o007} == {
        *("access.yaml", "ansible.json", "secret", "tls", "tokens")
    }


def test_cluster_without_agents_has_an_access_file(site):
    site.groups = {"rocinante": list("abcd")}
    site.deploy()
    site.assert_connected()


def test_exposed_file_is_made_private_again(site):
    site.deploy()
    (site.root / "b/ansible.json").chmod(0o644)
    site.run()
    assert (site.root / "b/ansible.json").stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("has_agents", [False, True])
@pytest.mark.parametrize("edit", ["appended", "replaced", "invalid"])
@pytest.mark.parametrize("playbook", ["site", "rotate_secrets"])
def test_manual_change_of_the_access_file_is_undone(site, has_agents, edit, playbook):
    site.groups = site.groups if has_agents else {"rocinante": list("abcd")}
    site.deploy()
    file, caller = site.root / "a/access.yaml", f"- {{name: manual, token: '{hash_token(FIRST)}', may: admin}}\n"
    edits = {"appended": file.read_text() + caller, "replaced": f"callers:\n{caller}", "invalid": "callers: ["}
    file.write_text(edits[edit])
    result = site.deploy() if playbook == "site" else site.run(*TOKEN_STEPS)
    assert file.read_text() == (site.root / "b/access.yaml").read_text()
    assert site.find_accepting(FIRST) == ""
    assert not has_agents or site.find_accepting(get_agent_token(result)) == "abcd"


def test_damaged_access_file_outside_the_limit_gets_its_callers_back(site):
    site.variables["rocinante_access"] = [{"name": "deploy", "secret": FIRST, "may": "admin"}]
    token = get_agent_token(site.deploy())
    (site.root / "a/access.yaml").write_text("callers: [")
    site.deploy("b")
    assert site.find_accepting(FIRST) == site.find_accepting(token) == "abcd"


def test_caller_may_have_a_token_that_includes_the_ca(site):
    site.variables["rocinante_access"] = [{"name": "deploy", "secret": f"{FIRST}.MII{'A' * 500}", "may": "admin"}]
    site.deploy()
    assert site.find_accepting(FIRST) == "abcd"


def test_clusters_with_one_inventory_directory_share_nothing(site, tmp_path):
    staging = Site(tmp_path / "staging")
    staging.variables = site.variables
    site.deploy()
    staging.deploy()
    assert site.find_accepting(staging.read_token()) == ""
    assert (staging.root / "a/tls/authority.crt").read_text() != (site.root / "a/tls/authority.crt").read_text()


@pytest.mark.parametrize("name", ["shop", "staging"])
def test_host_from_another_cluster_never_supplies_the_secrets(site, tmp_path, name):
    site.deploy("abd")
    token, staging = site.read_token(), Site(tmp_path / "staging")
    staging.variables["rocinante_cluster"] = name
    staging.deploy()
    staging.run(*TOKEN_STEPS, *AUTHORITY_STEPS)
    shutil.copytree(staging.root / "c", site.root / "c")
    if name == "shop":
        with pytest.raises(AnsibleError, match="is unrelated to that on"):
            site.run()
    else:
        assert site.plan()["writes"] == []
    (site.root / "c/enabled").unlink()
    site.deploy("c", joining="c")
    assert site.find_accepting(token) == "abcd"
    assert site.find_accepting(staging.read_token()) == ""
    site.assert_connected()


@pytest.mark.parametrize("step", [*TOKEN_STEPS, *AUTHORITY_STEPS])
@pytest.mark.parametrize("resumes", [False, True])
def test_rotation_that_reached_one_node_keeps_all_connected(site, step, resumes):
    old_agent, old_node = get_agent_token(site.deploy()), site.read_token()
    steps = TOKEN_STEPS if step in TOKEN_STEPS else AUTHORITY_STEPS
    for earlier in steps[: steps.index(step)]:
        site.run(earlier)
    site.write(site.plan(step)["writes"][-1])
    for each in steps if resumes else ["apply"]:
        for change in (result := site.plan(each))["writes"]:
            site.assert_connected()
            site.write(change)
    assert site.plan()["writes"] == []
    assert site.find_accepting(get_agent_token(result)) == "abcd"
    is_revoked = steps == TOKEN_STEPS and (resumes or step == "tokens_revoke")
    assert {site.find_accepting(old_agent), site.find_accepting(old_node)} == {"" if is_revoked else "abcd"}


@pytest.mark.parametrize("returned", ["a", "d"])
@pytest.mark.parametrize("limit", ["", "a", "b", "d"])
def test_returned_or_reinstalled_host_brings_back_no_revoked_token(site, returned, limit):
    site.variables["rocinante_access"] = [{"name": "deploy", "secret": FIRST, "may": "admin"}]
    revoked = [get_agent_token(site.deploy()), site.read_token(), FIRST]
    site.down, site.variables["rocinante_access"] = returned, []
    site.deploy("abcd".replace(returned, ""))
    site.run(*TOKEN_STEPS, *AUTHORITY_STEPS)
    site.down = ""
    if limit == "b":
        shutil.rmtree(site.root / "b")
    site.deploy(limit)
    assert list(map(site.find_accepting, revoked)) == ["", "", ""]
    site.assert_connected()


def test_isolated_datacenter_does_not_overtake_a_rotation_with_its_own_changes(site):
    revoked = get_agent_token(site.deploy())
    site.down = "d"
    site.run(*TOKEN_STEPS)
    site.down = "abc"
    for number in range(5):
        site.hosts["lb"]["agent_permissions"] = [f"sessions: write s{number}"]
        site.deploy("d")
    site.down = ""
    site.run()
    assert site.find_accepting(revoked) == ""


def test_outdated_node_alone_cannot_supply_a_reinstalled_host(site):
    site.deploy()
    site.down = "c"
    site.run(*TOKEN_STEPS)
    shutil.rmtree(site.root / "b")
    site.down = "a"
    with pytest.raises(AnsibleError, match="a did not respond, and may have newer secrets"):
        site.deploy("b")


def test_silent_node_blocks_the_first_secrets(site):
    site.down = "d"
    with pytest.raises(AnsibleError, match="d did not respond"):
        site.deploy("abc")


def test_concurrent_run_cannot_overwrite_a_rotation(site):
    site.deploy()
    site.hosts["lb"]["agent_permissions"] = ["metrics"]
    outdated = site.plan()["writes"][0]
    site.run(*TOKEN_STEPS)
    with pytest.raises(node_secrets.SecretsError, match="another run"):
        site.write(outdated)


def test_own_tokens_change_only_by_a_rotation_and_never_back(site):
    site.variables["rocinante_tokens"] = [FIRST]
    assert site.deploy()["agents"] == {}
    site.variables["rocinante_tokens"] = [SECOND]
    assert site.deploy()["nodes"]["a"]["needs_rotation"]
    assert (site.find_accepting(FIRST), site.find_accepting(SECOND)) == ("abcd", "")
    site.run(*TOKEN_STEPS)
    site.assert_connected()
    site.variables["rocinante_tokens"] = [FIRST]
    site.deploy()
    with pytest.raises(AnsibleError, match="a rotation has revoked"):
        site.run(*TOKEN_STEPS)
    assert (site.find_accepting(FIRST), site.find_accepting(SECOND)) == ("", "abcd")


def test_datacenters_keep_their_different_own_tokens(site):
    site.variables["rocinante_tokens"] = [FIRST]
    site.hosts["d"]["rocinante_tokens"] = [SECOND]
    site.deploy()
    site.deploy()
    assert (site.find_accepting(FIRST), site.find_accepting(SECOND)) == ("abc", "d")


def test_move_to_own_tokens_does_not_cut_off_the_agents(site):
    token = get_agent_token(site.deploy())
    site.variables["rocinante_tokens"] = [FIRST]
    with pytest.raises(AnsibleError, match="revokes the generated token of lb"):
        site.run(*TOKEN_STEPS)
    site.hosts["lb"]["rocinante_agent_token"] = FIRST
    site.run(*TOKEN_STEPS)
    assert site.find_accepting(token) == ""


@pytest.mark.parametrize("step", ["upgrade", "check", "apply"])
def test_open_cluster_is_refused_unless_the_inventory_allows_it(site, step):
    site.variables["rocinante_tokens"] = ["anonymous"]
    assert site.deploy()["nodes"]["a"]["tls"] == "false"
    assert site.plan(step)["writes"] == []
    del site.variables["rocinante_tokens"]
    with pytest.raises(AnsibleError, match=r"rotate_secrets.yml.*rocinante_tokens: \[anonymous\]"):
        site.plan(step)


def test_upgrade_refuses_a_node_that_would_not_start(site):
    site.variables["rocinante_tokens"] = ["anonymous"]
    site.write_config("a")
    with pytest.raises(AnsibleError, match="a has no `auth`"):
        site.plan("upgrade")


def test_open_cluster_accepts_plaintext_and_anonymous_callers_until_it_is_secured(site):
    site.variables["rocinante_tokens"] = ["anonymous"]
    site.deploy()
    del site.variables["rocinante_tokens"]
    node = site.deploy(is_securing=True)["nodes"]["a"]
    assert (node["tls"], node["plain"], node["needs_securing"]) == ("true", True, True)
    site.run(*TOKEN_STEPS[:2], is_securing=True)
    assert site.find_accepting("") == "abcd"
    site.run("tokens_revoke", is_securing=True)
    assert site.find_accepting("") == ""
    site.assert_connected()


def test_cluster_keeps_its_transport_unless_the_inventory_changes_it(site):
    site.variables |= {"rocinante_tokens": [FIRST], "rocinante_tls": False}
    site.deploy()
    del site.variables["rocinante_tls"]
    assert site.deploy()["nodes"]["a"]["tls"] == "false"


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"rocinante_tls": False}, "accept only TLS"),
        ({"rocinante_tls": "yes please"}, "expected true, false or both"),
        ({"rocinante_tls_names": "a.example"}, "expected a list"),
        ({"rocinante_tls_names": ["a b"]}, "expected a DNS name"),
        ({"rocinante_tls_authority": "own.crt"}, "the nodes of dc1 differ"),
        ({"rocinante_tokens": [FIRST]}, "for all nodes or for none"),
        ({"rocinante_tokens": ["short"]}, "expected 1 to 8 different tokens"),
        ({"rocinante_access": [{"name": "ansible-deploy"}]}, "reserved"),
    ],
)
def test_invalid_variable_is_refused(site, variables, message):
    site.deploy()
    site.hosts["b"] |= variables
    with pytest.raises(AnsibleError, match=message):
        site.deploy()


def install_without_key(site):
    """Writes certificate files from a CA whose key no node has, and a login token as release 0.10 generated it."""
    authority = CertificateAuthority(site.root / "ca")
    callers = [{"name": "ansible-operator", "token": [hash_token(OPERATOR)], "may": ["admin"]}]
    for host in "abcd":
        etc, issued = site.root / host, authority.files(host)
        (etc / "tls").mkdir(parents=True)
        for kind, path in site.locate_tls_files(host).items():
            shutil.copy(getattr(issued, kind), path)
        for name, text in (("tokens", FIRST), ("access.yaml", yaml.safe_dump({"callers": callers}))):
            (etc / name).touch(0o640)
            (etc / name).write_text(text)
        auth = {"tokenFile": str(etc / "tokens"), "accessFile": str(etc / "access.yaml")}
        site.write_config(host, auth=auth, tls=site.locate_tls_files(host))


def test_login_token_of_an_earlier_release_lasts_until_a_rotation(site):
    install_without_key(site)
    site.run("narrow")
    assert site.find_accepting(OPERATOR) == "abcd"
    site.run(*TOKEN_STEPS)
    assert site.find_accepting(OPERATOR) == ""


@pytest.mark.parametrize(("step", "configured"), [("upgrade", ""), ("check", "abcd"), ("apply", "a")])
def test_nodes_without_the_key_of_their_ca_are_refused(site, step, configured):
    install_without_key(site)
    files = site.read_files()
    with pytest.raises(AnsibleError, match=r"lack the key of their CA.*finish the upgrade with 0\.11"):
        site.run(step, configured=configured)
    assert site.read_files() == files


def test_upgrade_needs_no_key_with_an_own_ca_or_during_a_rotation(site):
    install_without_key(site)
    site.variables["rocinante_tls_authority"] = "ca/authority.crt"
    assert site.run("upgrade") == {"writes": []}
    del site.variables["rocinante_tls_authority"]
    site.run("authority_accept")
    assert site.run("upgrade") == {"writes": []}


def test_lost_key_is_replaced_by_a_rotation_of_the_ca(site):
    install_without_key(site)
    assert site.run(*AUTHORITY_STEPS[:2])["nodes"]["a"]["changes_certificate"]
    for host in "abcd":
        site.deploy(host)
        site.assert_connected()
    site.run("authority_revoke")
    site.assert_connected()
    assert not (site.root / "a/tls/node.key").exists()


def test_lost_majority_needs_no_key(site):
    install_without_key(site)
    for host in "ab":
        shutil.rmtree(site.root / host)
    assert "rotate_authority.yml" in site.deploy("abc", "recover")["next_step"]
    site.assert_connected()
    assert site.find_accepting(OPERATOR) == "abcd"


def test_unfinished_upgrade_of_a_node_outside_the_run_is_refused(site):
    site.deploy()
    site.missing_steps = {"d": "has release 0.10.0"}
    with pytest.raises(AnsibleError, match=r"Finish the upgrade with 0\.11.* d has release 0\.10\.0"):
        site.deploy("a")


def test_vaulted_files_of_an_own_ca_need_their_password(site):
    issued = CertificateAuthority(site.root / "ca").files("node")
    site.variables |= {f"rocinante_tls_{kind}": str(getattr(issued, kind)) for kind in TLS_FILES}
    secrets = [("default", VaultSecret(b"password"))]
    key = Path(issued.key)
    key.write_bytes(VaultLib(secrets).encrypt(key.read_bytes()))
    with pytest.raises(AnsibleError, match="pass its vault password"):
        site.deploy()
    site.loader.set_vault_secrets(secrets)
    site.deploy()
    site.assert_connected()


def test_caller_keeps_its_permissions_until_no_agent_needs_them(site):
    site.groups = {"rocinante": list("abcd"), "rocinante_sticky_sessions": ["lb"]}
    site.hosts["lb"]["rocinante_affinity_services"] = WEB
    token = get_agent_token(site.deploy())
    site.hosts["lb"]["rocinante_affinity_services"] = TCP
    site.down = "a"
    assert site.run()["has_surplus"]
    assert site.list_permissions(token, "b") == ["sessions: write mqtt", "sessions: write web"]
    assert not site.run("narrow")["has_surplus"]
    site.down = ""
    site.run()
    assert site.list_permissions(token) == ["sessions: write mqtt"]
    del site.groups["rocinante_sticky_sessions"]
    site.run("narrow")
    assert site.find_accepting(token) == ""


@pytest.mark.parametrize(
    ("groups", "variables", "expected"),
    [
        (["gateways"], {"gateway_services": TCP}, ["flows: write"]),
        (
            ["gateways"],
            {"gateway_group": "edge", "gateway_services": TCP | WEB},
            [f"flows: write zone {zone_for_group('edge')}", "sessions: write mqtt"],
        ),
        (["gateways"], {"gateway_group": "edge", "gateway_options": "--zone 7"}, ["flows: write"]),
        (["directors"], {}, [f"flows: write zone {zone_for_group('ipvs')}"]),
        (["sticky_sessions"], {"affinity_services": WEB}, ["sessions: write web"]),
        (["sticky_sessions"], {"affinity_services": "services.yaml"}, ["sessions: write shop"]),
        (["sticky_sessions"], {"affinity_services": "{{ a_fact }}"}, ["sessions: write"]),
        (["load_balancers"], {}, ["sticks: write"]),
        (["load_balancers"], {"balancer_options": "--agent-check :1"}, ["sessions: write", "sticks: write"]),
        (["rate_limits", "sticky_sessions"], {"affinity_services": WEB}, ["sessions: write web", "sticks: write"]),
        (["sniffers"], {}, ["flows: write"]),
    ],
)
def test_agent_token_has_the_least_permissions(site, groups, variables, expected):
    (site.root / "services.yaml").write_text("services: {shop: {backends: []}}")
    site.groups = {"rocinante": list("abcd")} | {f"rocinante_{name}": ["lb"] for name in groups}
    site.hosts["lb"] |= {f"rocinante_{name}": value for name, value in variables.items()}
    assert site.list_permissions(get_agent_token(site.deploy())) == expected


@pytest.mark.parametrize(
    ("group", "variables", "expected"),
    [
        ("directors", {}, ["flows: write"]),
        ("directors", {"director_priority": 150}, [f"flows: write zone {zone_for_group('ipvs')}"]),
        ("load_balancers", {}, ["sessions: write", "sticks: write"]),
        ("load_balancers", {"rocinante_balancer_listen": "127.0.0.1:1"}, ["sticks: write"]),
    ],
)
def test_agent_that_no_role_configures_may_have_any_options(site, group, variables, expected):
    site.groups = {"rocinante": list("abcd"), group: ["lb"]}
    site.hosts["lb"] |= variables
    assert site.list_permissions(get_agent_token(site.deploy())) == expected


def test_prometheus_gets_only_the_metrics(site):
    site.groups["rocinante_prometheus"] = ["lb"]
    assert site.list_permissions(site.deploy()["scrape_token"]) == ["metrics"]


def test_own_token_of_an_agent_is_kept(site):
    site.hosts["lb"]["rocinante_agent_token"] = "own-0123456789abcdef"
    assert "lb" not in site.deploy()["agents"]


def test_caller_with_too_many_services_gets_all_of_them(site):
    services = {f"service{number}": {} for number in range(101)}
    site.groups = {"rocinante": list("abcd"), "rocinante_sticky_sessions": ["lb"]}
    site.hosts["lb"]["rocinante_affinity_services"] = services
    assert site.list_permissions(get_agent_token(site.deploy())) == ["sessions: write"]


def test_steps_of_the_readme_are_valid_commands():
    steps = list_steps((COLLECTION / "README.md").read_text())
    subprocess.run(["bash", "-n"], input=format_script(steps), text=True, check=True)
