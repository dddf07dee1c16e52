"""A node's security settings in the inventory, and the files that its host has reported."""

import json
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import yaml
from ansible.errors import AnsibleError

from ..module_utils import node_secrets as files
from .access import ANONYMOUS
from .certificates import split_certificates
from .rotation import Rotation
from .variables import read_variable, to_plain

PEM_BLOCK: Final = re.compile(r"(?s)-----BEGIN .*?-----END [A-Z ]+-----")


class Node:
    """`report` is the result of the module node_secrets, or None if the host did not respond."""

    def __init__(self, host: str, variables: Mapping[str, Any], report: Mapping[str, Any] | None, loader: Any) -> None:
        self.host = host
        self.variables = variables
        self._loader = loader
        self.datacenter = str(read_variable(variables, "rocinante_datacenter"))
        self._options = read_variable(variables, "configure_options", {})
        self.is_configured = bool(self._options)
        """Whether this run writes the node's configuration."""
        self.has_responded = report is not None
        self.report: dict[str, Any] = to_plain(report or {})
        self.files: dict[str, str] = self.report.get("files", {})
        self.record: dict[str, Any] = {}
        with suppress(ValueError):  # the other nodes have the content of a damaged file
            self.record = json.loads(self.files.get(files.RECORD, "{}"))
        self.config: dict[str, Any] = {}
        with suppress(yaml.YAMLError, LookupError, TypeError):
            self.config = yaml.load(self.files[files.CONFIG], yaml.BaseLoader)["artifact"]["cluster"]
        self.secret = self.files.get(files.SECRET) or self.files.get(files.DEFAULT_SECRET, "")
        self.uses_secret = "secretFile" in self.config.get("auth", ()) or files.DEFAULT_SECRET in self.files
        self.uses_certificate_files = "certificate" in self.config.get("tls", ())
        self.tokens = Rotation.load(self._read_tokens(), self.record.get("tokens", {}))
        trusted = self.files.get(files.AUTHORITY) or self.secret
        self.authorities = Rotation.load(split_certificates(trusted), self.record.get("authorities", {}))

    def _read_tokens(self) -> list[str]:
        lines = PEM_BLOCK.sub("", self.files.get(files.TOKENS) or self.secret).splitlines()
        tokens = [line.strip() for line in lines if line.strip() and not line.lstrip().startswith("#")]
        return [ANONYMOUS] if self.config and not self.has_authentication and not tokens else tokens

    def option(self, name: str, default: Any = "") -> Any:
        """Returns an option of the configure role. Only a node that it runs on has the variables of the play."""
        if name in self._options:
            return self._options[name]
        inventory_value = read_variable(self.variables, f"rocinante_{name}", default)
        return read_variable(self.variables, f"configure_{name}", inventory_value)

    def read_local_file(self, name: str) -> str:
        """Returns a file of the control machine, decrypted if it is vaulted, or "" if it does not exist."""
        bases = (self.variables.get("inventory_dir"), Path.cwd(), self.variables.get("playbook_dir"))
        places = (Path(str(base), Path(name).expanduser()) for base in bases if base)
        if not (path := next(filter(Path.is_file, places), None)):
            return ""
        try:
            decrypted = self._loader.get_real_file(str(path))
        except AnsibleError:
            raise AnsibleError(f"cannot read {path}. If it is encrypted, pass its vault password") from None
        content = Path(decrypted).read_bytes()
        self._loader.cleanup_tmp_file(decrypted)
        return content.decode(json.detect_encoding(content), "replace")

    @property
    def cluster(self) -> str:
        return str((self.option("settings", {}) or {}).get("name") or self.option("cluster"))

    @property
    def has_files_of_cluster(self) -> bool:
        name = self.config.get("name") or self.record.get("cluster")
        return bool(name) and self.cluster in ("", name)

    @property
    def has_authentication(self) -> bool:
        return self.uses_secret or not {"tokenFile", "accessFile"}.isdisjoint(self.config.get("auth", ()))

    @property
    def has_tls(self) -> bool:
        return self.uses_secret or self.uses_certificate_files

    @property
    def accepts_plaintext(self) -> bool:
        is_plain = self.config.get("tls", {}).get("plain", "").lower() == "true"
        has_anonymous_secret = ANONYMOUS in self.tokens.items and "tokenFile" not in self.config.get("auth", ())
        return is_plain or has_anonymous_secret or not self.has_tls


def group_nodes(nodes: Iterable[Node], *options: str) -> list[list[Node]]:
    """Groups the nodes by their values of these options."""
    groups: dict[str, list[Node]] = {}
    for node in nodes:
        groups.setdefault(repr([node.option(name) or "" for name in options]), []).append(node)
    return list(groups.values())


def find_newest(members: Sequence[Node], read: Callable[[Node], Rotation], file: str) -> Node | None:
    """Returns the node with the cluster's value of a file. Raises AnsibleError if another has an unrelated value."""
    holders = [node for node in members if read(node).items]
    if not holders:
        return None
    # A node with fewer items has seen more of a revocation that was interrupted.
    newest = max(
        holders, key=lambda node: (read(node).generation, node.record.get("serial", 0), -len(read(node).items))
    )
    if unrelated := [node.host for node in holders if not read(newest).descends_from(read(node))]:
        raise AnsibleError(
            f"{files.DIRECTORY / file} on {', '.join(unrelated)} is unrelated to that on {newest.host}. If all of them "
            "belong to this cluster, copy the current file to the others. Otherwise correct the inventory"
        )
    return newest


def require_quorum(nodes: Sequence[Node], members: Sequence[Node]) -> None:
    """Raises AnsibleError unless the members that have responded include one that took part in the last rotation, which
    needed a majority of its datacenter."""
    silent = [node for node in nodes if not node.has_responded]
    certain = set()
    for name in {node.datacenter for node in members}:
        size, known, unknown = (sum(node.datacenter == name for node in group) for group in (nodes, members, silent))
        if not unknown or 2 * known > size:
            certain.add(name)
    doubtful = {node.datacenter for node in silent} - certain
    if silent and (not certain or any(node.is_configured and node.datacenter in doubtful for node in nodes)):
        raise AnsibleError(
            f"{', '.join(node.host for node in silent)} did not respond, and may have newer secrets than the other "
            "nodes. Make them reachable, or remove the hosts that are lost or do not exist yet from the inventory"
        )
