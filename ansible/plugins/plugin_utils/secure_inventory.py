"""Derives what `rocinante_secure` stands for: the tokens that an inventory needs, and the variables of each host."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from ansible.errors import AnsibleError
from ansible.module_utils.parsing.convert_bool import boolean

from .access import hash_token
from .agent_groups import GROUPS_BY_ROLE, find_group_prefix
from .agent_options import AgentOptions
from .callers import PREFIX, build_caller, is_generated
from .services import Inventory
from .variables import UndefinedValue, read_variable

NODE: Final = "node"
OPERATOR: Final = "operator"
_PROMETHEUS: Final = "prometheus"
_GROUPS_BY_KIND: Final = GROUPS_BY_ROLE | {"sniffer": "sniffers"}


class SecureInventory:
    """Raises AnsibleError or UndefinedValue. The fact `facts_caller` marks a host whose token was generated earlier in
    this run, and `facts_callers` any host that has got generated variables."""

    def __init__(self, inventory: Inventory, loader: Any) -> None:
        self._inventory = inventory
        self._nodes = {name: inventory.hostvars[name] for name in inventory.groups["rocinante"]}
        self._check_nodes()
        self._permissions: dict[str, set[str]] = {OPERATOR: {"admin"}}
        self._agent_tokens: dict[str, str] = {}
        """The name of each host's token. The agents of a host share one."""
        self._add_agents(loader)
        self._scrapers = [
            name
            for name in inventory.groups.get("rocinante_prometheus", ())
            if "facts_scrapes" in inventory.hostvars[name] or "scrape_token" not in inventory.hostvars[name]
        ]
        if self._scrapers:
            self._permissions[_PROMETHEUS] = {"metrics"}

    @property
    def token_names(self) -> list[str]:
        return [NODE, *sorted(self._permissions)]

    def find_directory(self, playbook_dir: str) -> Path:
        """Returns the CA directory of the first node, as the configure role finds it."""
        node = next(iter(self._nodes.values()))
        inventory_dir = Path(str(node.get("inventory_dir") or playbook_dir))
        if not (given := read_variable(node, "rocinante_tls_directory")):
            is_visible = (inventory_dir / "certificates/authority.crt").exists()
            return inventory_dir / ("certificates" if is_visible else ".certificates")
        places = [Path(base, Path(str(given)).expanduser()) for base in (playbook_dir, inventory_dir, Path.cwd())]
        return next(filter(Path.is_dir, places), places[0])

    def build_variables(self, tokens: Mapping[str, str]) -> dict[str, dict[str, Any]]:
        """Returns the facts of each host, for roles/facts/tasks/secrets.yml."""
        callers = [
            build_caller(PREFIX + name, [hash_token(tokens[name])], may)
            for name, may in sorted(self._permissions.items())
        ]
        hosts: dict[str, dict[str, Any]] = {
            name: {"tls": read_variable(node, "rocinante_tls", True), "tokens": [tokens[NODE]], "callers": callers}
            for name, node in self._nodes.items()
        }
        for host, name in self._agent_tokens.items():
            hosts.setdefault(host, {}).update(caller=name, agent_token=tokens[name], callers=callers)
        for host in self._scrapers:
            hosts.setdefault(host, {}).update(scrapes=True, scrape_token=tokens[_PROMETHEUS], callers=callers)
        return hosts

    def describe_access(self, token: Path) -> Iterator[str]:
        """Yields the last lines of a run's summary."""
        first_nodes: dict[str, str] = {}
        for name, node in self._nodes.items():
            first_nodes.setdefault(str(read_variable(node, "rocinante_datacenter")), name)
        for datacenter, name in first_nodes.items():
            node = self._nodes[name]
            address = str(read_variable(node, "rocinante_address") or read_variable(node, "ansible_host", name))
            host = f"[{address}]" if ":" in address else address
            yield f"Web UI of {datacenter}: https://{host}:{read_variable(node, 'rocinante_rest_port', 7401)}/"
        yield f"Login token: {token}"
        own = read_variable(next(iter(self._nodes.values())), "rocinante_tls_authority")
        yield f"CA: {own or token.with_name('authority.crt')}"

    def _check_nodes(self) -> None:
        for name, node in self._nodes.items():
            if not boolean(read_variable(node, "rocinante_secure", False), strict=False):
                raise AnsibleError(f"rocinante_secure must be true for all nodes or for none, but is not for {name}")
            if "rocinante_tokens" in node and "facts_callers" not in node:
                raise AnsibleError(
                    f"{name} has both rocinante_secure and rocinante_tokens. Remove rocinante_tokens. If the cluster "
                    "runs with those tokens, rotate_secrets.yml then replaces them"
                )
            if str(read_variable(node, "rocinante_tls")).lower() == "false":
                raise AnsibleError(f"rocinante_secure needs TLS, but rocinante_tls is false for {name}. Remove it")
            if any(
                is_generated(item) for item in read_variable(node, "rocinante_access") or () if isinstance(item, dict)
            ):
                raise AnsibleError(
                    f"rocinante_access: names that begin with {PREFIX} are reserved for generated callers"
                )

    def _add_agents(self, loader: Any) -> None:
        groups = self._inventory.groups
        prefix = find_group_prefix(groups)
        kinds: dict[str, list[str]] = {}
        for kind, group in sorted(_GROUPS_BY_KIND.items()):
            for host in groups.get(prefix + group, ()):
                kinds.setdefault(host, []).append(kind)
        for host, own_kinds in kinds.items():
            variables = self._inventory.hostvars[host]
            options = AgentOptions(variables, loader, has_prefixed_groups=bool(prefix))
            if "facts_caller" in variables or not _has_own_token(options):
                name = self._agent_tokens[host] = "-".join(own_kinds)
                for kind in own_kinds:
                    needed = ["flows: write"] if kind == "sniffer" else options.list_permissions(kind)
                    self._permissions.setdefault(name, set()).update(needed)


def _has_own_token(options: AgentOptions) -> bool:
    try:
        return bool(options.read_option("agent_token"))
    except UndefinedValue:
        return True
