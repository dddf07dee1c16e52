"""Plans a change of the cluster's secrets from what the nodes have. The control machine stores none of them.

modules/secrets.py describes the steps and the result."""

import json
from collections.abc import Collection, Sequence
from typing import Any, Final

from ansible.errors import AnsibleError

from ..module_utils import node_secrets as files
from .access import ANONYMOUS
from .authorities import ROTATE, Authorities
from .certificates import normalize_name
from .generated_callers import PROMETHEUS, GeneratedCallers
from .nodes import Node, group_nodes, require_quorum
from .rotation import Phase
from .tokens import Tokens
from .variables import read_variable

_STAY_OPEN: Final = "set `rocinante_tokens: [anonymous]` in the inventory"
_SECURE: Final = "run playbooks/rotate_secrets.yml (see docs/ansible/playbooks.md)"


def _select_members(nodes: Sequence[Node], joining: str, *, ignores_leftovers: bool) -> list[Node]:
    """Returns the nodes whose files count. A host without an enabled node may have those of an earlier cluster."""
    installed = [
        node
        for node in nodes
        if node.has_files_of_cluster
        and not (ignores_leftovers and node.host in _list_leftovers(node))
        and (node.host != joining or node.report["units"])
    ]
    return [node for node in installed if node.report["units"]] or installed


def _list_leftovers(node: Node) -> list[str]:
    results = json.loads(read_variable(node.variables, "facts_compared", {}).get("stdout", "{}"))
    return [host for host, result in results.items() if result["leftovers"]]


class SecretsPlan:
    """Raises AnsibleError or UndefinedValue."""

    def __init__(
        self,
        nodes: Sequence[Node],
        callers: GeneratedCallers,
        step: str,
        *,
        play_hosts: Collection[str] = (),
        joining: str = "",
        is_securing: bool = False,
    ) -> None:
        self._nodes, self._callers, self._step, self._is_securing = nodes, callers, step, is_securing
        self._play_hosts = play_hosts
        self._members = _select_members(nodes, joining, ignores_leftovers=step == "check")
        self._check_previous_upgrade()
        self._targets = [node for node in nodes if node in self._members or node.is_configured]
        self._tokens = [Tokens(group, self._members) for group in group_nodes(nodes, "tokens")]
        groups = group_nodes(nodes, "tls_authority")
        self._authorities = [Authorities(group, self._members) for group in groups]
        self._check_open_clusters()
        if len(self._tokens) > 1 and not all(tokens.configured for tokens in self._tokens):
            raise AnsibleError("rocinante_tokens must be set for all nodes or for none")
        for datacenter in {node.datacenter for node in nodes}:
            if sum(any(node.datacenter == datacenter for node in group) for group in groups) > 1:
                raise AnsibleError(f"the nodes of {datacenter} differ in rocinante_tls_authority")

    def _check_previous_upgrade(self) -> None:
        """Covers the nodes outside the run, which playbooks/inventory.yml does not contact."""
        steps = [f"{node.host} {step}." for node in self._members if (step := node.report["missing_step"])]
        if steps:
            raise AnsibleError(f"Finish the upgrade with 0.11 and its collection first. {' '.join(steps)}")

    def _check_open_clusters(self) -> None:
        if self._is_securing or not any(tokens.is_open and not tokens.configured for tokens in self._tokens):
            return
        raise AnsibleError(
            "The cluster is open: any client without a token has full access. To secure it without an interruption, "
            f"{_SECURE}. To keep it open, {_STAY_OPEN}"
        )

    def run(self) -> dict[str, Any]:
        if self._step == "upgrade":
            if hosts := [node.host for node in self._members if node.config and not node.has_authentication]:
                raise AnsibleError(
                    f"The configuration of {', '.join(hosts)} has no `auth`, so the new release would refuse to start. "
                    "Run site.yml with the installed package first"
                )
            for authorities in self._authorities:
                authorities.check_key()
            return {"writes": []}
        if self._targets:
            require_quorum(self._nodes, self._members)
            self._change_tokens()
            self._change_authorities()
        return self._build_result()

    def _select(self, groups: Sequence[Any], prefix: str) -> list[Any]:
        """Returns the groups to which this step of a rotation applies."""
        is_step = self._step.startswith(prefix)
        return [group for group in groups if is_step and any(node.host in self._play_hosts for node in group.nodes)]

    def _change_tokens(self) -> None:
        for tokens in self._tokens:
            tokens.grant({} if tokens.configured else self._callers.permissions)
            if self._step == "narrow":
                tokens.narrow()
        for tokens in self._select(self._tokens, "tokens_"):
            hosts = list(self._callers.names_by_host)
            if tokens.configured and ANONYMOUS not in tokens.configured and tokens.has_generated_callers and hosts:
                raise AnsibleError(
                    f"this rotation revokes the generated token of {', '.join(hosts)}. Set rocinante_agent_token"
                )
            getattr(tokens, self._step.removeprefix("tokens_"))()

    def _change_authorities(self) -> None:
        for authorities in self._authorities:
            if any(node.is_configured and self._choose_tls(node) != "false" for node in authorities.nodes):
                if not self._step.startswith("authority_"):
                    authorities.configure()
                if self._step == "recover":
                    authorities.recover()
        for authorities in self._select(self._authorities, "authority_"):
            getattr(authorities, self._step.removeprefix("authority_"))()

    def _list_peers(self, node: Node) -> list[Node]:
        """Returns the running nodes that show how a node is deployed: its datacenter's, or else all."""
        running = [each for each in self._members if each.config]
        return [each for each in running if each.datacenter == node.datacenter] or running

    def _choose_tls(self, node: Node) -> str:
        """Returns `true`, `false` or `both`. By default, clients that use plaintext today keep working."""
        if (mode := str(node.option("tls")).lower()) not in ("true", "false", "both", ""):
            raise AnsibleError("rocinante_tls: expected true, false or both (TLS and plaintext)")
        peers, configured = self._list_peers(node), node.option("tokens") or ()
        has_tls = any(each.has_tls for each in peers) if peers else ANONYMOUS not in configured
        return mode or str(has_tls or (self._is_securing and not configured)).lower()

    def _describe(self, node: Node, tokens: Tokens, authorities: Authorities) -> dict[str, Any]:
        tls = self._choose_tls(node)
        models = [node] if node in self._members and node.config else self._list_peers(node)
        was_plain = any(each.accepts_plaintext for each in models)
        if tls == "false" and node.is_configured and models and not was_plain:
            raise AnsibleError(
                "The nodes accept only TLS, and would reject the first node that switches to plaintext. Run site.yml "
                "for all nodes with rocinante_tls: both, then with rocinante_tls: false"
            )
        if not isinstance(names := node.option("tls_names", []), list):
            raise AnsibleError(f"rocinante_tls_names is {names!r}; expected a list of DNS names and IP addresses")
        uses_secret = tls != "false" and authorities.uses_secret(node)
        has_access = bool(tokens.list_callers(node)) or not tokens.configured
        return {
            "tls": tls,
            "tls_names": list(dict.fromkeys(map(normalize_name, names))),
            "plain": tls == "both" or was_plain,
            "uses_secret": uses_secret,
            "has_access": has_access,
            "is_open": tokens.is_open,
            "needs_rotation": tokens.needs_rotation,
            "needs_securing": (tls == "true" and was_plain) or "accessFile" not in node.config.get("auth", ()),
            "changes_certificate": node in self._members and uses_secret == node.uses_certificate_files,
            "revoked": tokens.revoked,
            "authority": "".join(authorities.rotation.items),
        }

    def _plan_files(self, node: Node, tokens: Tokens, authorities: Authorities) -> dict[str, str | None]:
        """Returns the files that differ from those of the host."""
        record = {"cluster": node.cluster or node.config.get("name"), "authorities": authorities.rotation.to_record()}
        installs_certificate = self._choose_tls(node) != "false" and (
            node.is_configured or (self._step == "authority_present" and node.host in self._play_hosts)
        )
        desired = tokens.build_files(node) | {files.RECORD: json.dumps(record | tokens.to_record(), sort_keys=True)}
        desired |= authorities.build_files(node, tokens.format_tokens(), installs_certificate=installs_certificate)
        exposed = {name: node.files[name] for name in node.report["wrong_modes"]}
        return exposed | {name: text for name, text in desired.items() if node.files.get(name) != text}

    def _build_result(self) -> dict[str, Any]:
        nodes, writes, diff = {}, [], []
        for node in self._nodes:
            tokens = next(each for each in self._tokens if node in each.nodes)
            authorities = next(each for each in self._authorities if node in each.nodes)
            nodes[node.host] = self._describe(node, tokens, authorities)
            if node in self._targets and (changed := self._plan_files(node, tokens, authorities)):
                writes.append({"host": node.host, "files": changed, "record": node.files.get(files.RECORD, "")})
                diff += tokens.diff_permissions(node) if files.ACCESS in changed else []
        generated = self._tokens[0]
        is_rotating = any(each.rotation.phase is not Phase.SETTLED for each in self._authorities)
        return {
            "writes": writes,
            "lines": diff,
            "nodes": nodes,
            "agents": {
                host: {"token": generated.caller_tokens[name], "may": sorted(generated.permissions[name])}
                for host, name in self._callers.names_by_host.items()
                if name in generated.caller_tokens
            },
            "scrape_token": generated.caller_tokens.get(PROMETHEUS, ""),
            "is_new": not self._members,
            "generates_authority": all(node["uses_secret"] for node in nodes.values()),
            "has_own_callers": any(node.option("access", []) for node in self._nodes),
            "is_generated": not generated.configured,
            "has_surplus": generated.has_surplus,
            "next_step": is_rotating
            * (
                "Give the CAs that `sudo rocinante secret ca` prints on a node to all clients other than the agents of "
                f"the inventory. Then run {ROTATE} -e configure_clients_know=true, which removes the previous CA."
            ),
        }
