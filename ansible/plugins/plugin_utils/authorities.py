"""Decides which CAs a group of nodes trusts, and where each node gets its certificate.

A node issues its own certificate from the cluster secret, if that has the key of the current CA. Otherwise it needs
certificate files from the operator's CA."""

from collections.abc import Sequence
from datetime import timedelta
from typing import Final

from ansible.errors import AnsibleError

from ..module_utils import node_secrets as files
from . import certificates as pki
from .nodes import PEM_BLOCK, Node, find_newest
from .rotation import Phase, Rotation

ROTATE: Final = "playbooks/rotate_authority.yml"
_ALARM_DAYS: Final = 14
"""A node raises an alarm this long before its certificate expires, and any alarm fails the health gate."""
_MISSING_KEY: Final = (
    "the nodes lack the key of their CA. If it is in .certificates, finish the upgrade with 0.11: run that release's "
    f"site.yml. If the key is lost, or to leave your own CA, run both steps of {ROTATE}"
)
_SECRET_HEADER: Final = "# The cluster secret. It grants full access. Written by Ansible: it will be replaced.\n"


def _read_provided(node: Node, kind: str) -> str:
    path = node.option(f"tls_{kind}")
    if not (text := node.read_local_file(path) if path else "") and (path or kind != "chain"):
        raise AnsibleError(
            f"rocinante_tls_{kind}: {path} is missing or empty"
            if path
            else "your own CA needs all of rocinante_tls_authority, rocinante_tls_certificate and rocinante_tls_key"
        )
    return text


def _read_provided_certificates(node: Node, kind: str) -> tuple[str, ...]:
    text = _read_provided(node, kind)
    return pki.parse_certificates(text, node.option(f"tls_{kind}")) if text else ()


def has_own_authority(node: Node) -> bool:
    return any(node.option(f"tls_{kind}") for kind in ("authority", "certificate", "key", "chain"))


class Authorities:
    """The methods raise AnsibleError."""

    def __init__(self, nodes: Sequence[Node], members: Sequence[Node]) -> None:
        self.nodes = nodes
        self._members = [node for node in members if node in nodes]
        self._source = find_newest(self._members, lambda node: node.authorities, files.AUTHORITY)
        self.rotation = self._source.authorities if self._source else Rotation()
        blocks = (block for node in self._members for block in PEM_BLOCK.findall(node.secret))
        self._keys = [block for block in dict.fromkeys(blocks) if "PRIVATE KEY-----" in block]
        self._is_own = has_own_authority(nodes[0])

    def _find_key(self, certificate: str) -> str:
        return next((key for key in self._keys if pki.key_matches(key, certificate)), "")

    @property
    def _can_sign(self) -> bool:
        return any(map(self._find_key, self.rotation.presented))

    def _create(self) -> tuple[str, ...]:
        certificate, key = pki.create_authority()
        self._keys.append(key)
        return (certificate,)

    def check_key(self) -> None:
        """Verifies that the nodes with certificate files can get new ones."""
        has_files = any(node.uses_certificate_files for node in self._members)
        if has_files and not (self._is_own or self._can_sign) and self.rotation.phase is Phase.SETTLED:
            raise AnsibleError(_MISSING_KEY)

    def configure(self) -> None:
        """Creates the first CA, or applies a change of the operator's CA file that needs no rotation."""
        if not self._is_own:
            self.rotation = self.rotation if self._source else Rotation(self._create())
            return
        provided = _read_provided_certificates(self.nodes[0], "authority")
        if not self._source:
            self.rotation = Rotation(provided)
        elif self.rotation.phase is Phase.SETTLED and provided != self.rotation.items:
            dropped = pki.missing_from(provided, self.rotation.items)
            if any(pki.remaining(each) > timedelta() for each in dropped) or any(
                map(self.rotation.has_revoked, provided)
            ):
                raise AnsibleError(
                    f"{self.nodes[0].option('tls_authority')} lacks a CA that the nodes trust, or has one that a "
                    f"rotation has removed. Correct rocinante_tls_authority, or move the nodes to it with {ROTATE}"
                )
            self.rotation = self.rotation.accept(provided).present().revoke()

    def recover(self) -> None:
        """Adds a CA if the current one cannot sign for replacement hosts. A recovery restarts all nodes anyway."""
        if self._source and not self._is_own and not self._can_sign:
            self.accept()
            self.present()

    def accept(self) -> None:
        if not self._source:
            raise AnsibleError("the nodes have no CA that could be replaced. Run site.yml with rocinante_tls first")
        if self._is_own:
            self.rotation = self.rotation.accept(_read_provided_certificates(self.nodes[0], "authority"))
            for node in self._members:
                self._load_certificate(node)
        elif not any(map(self._find_key, self.rotation.next_items)):
            self.rotation = self.rotation.accept(self._create())

    def present(self) -> None:
        expected = self.rotation.next_items
        if self._is_own:
            is_trusted = expected == _read_provided_certificates(self.nodes[0], "authority")
        else:
            is_trusted = any(map(self._find_key, expected))
        if not is_trusted:
            raise AnsibleError(
                f"the nodes do not trust the next CA yet. Run {ROTATE} without configure_clients_know first, and give "
                "the CAs to all clients"
            )
        self.rotation = self.rotation.present()

    def revoke(self) -> None:
        self.rotation = self.rotation.revoke()

    def _gets_own_certificate(self, node: Node) -> bool:
        if not self._is_own or self.rotation.phase is Phase.SETTLED:
            return self._is_own
        return not pki.missing_from(self.rotation.presented, _read_provided_certificates(node, "authority"))

    def uses_secret(self, node: Node) -> bool:
        """Returns whether the node should issue its own certificate."""
        if self._gets_own_certificate(node):
            return False
        if self._can_sign:
            return True
        is_usable = node.uses_certificate_files and node in self._members
        if not node.is_configured or (is_usable and self.rotation.phase is not Phase.SETTLED):
            return False
        raise AnsibleError(_MISSING_KEY)

    def build_files(self, node: Node, tokens: str, *, installs_certificate: bool) -> dict[str, str | None]:
        if not self.rotation.items:  # a new host may have the CA of an earlier cluster
            return dict.fromkeys(() if node in self._members else (files.SECRET, files.AUTHORITY))
        trusted = "".join(self.rotation.items)
        result: dict[str, str | None] = {files.AUTHORITY: trusted}
        if files.CLIENT_AUTHORITY in node.files:
            result[files.CLIENT_AUTHORITY] = trusted
        keys = [key.strip() + "\n" for key in map(self._find_key, self.rotation.items) if key]
        if keys:
            result[files.SECRET] = _SECRET_HEADER + tokens + trusted + "".join(keys)
        elif not node.uses_secret:
            result[files.SECRET] = None
        if installs_certificate and self._gets_own_certificate(node):
            result |= self._load_certificate(node)
        elif self.rotation.revoked and not self._is_own and not node.uses_certificate_files:
            result |= dict.fromkeys((files.CERTIFICATE, files.KEY))  # their CA is revoked
        return result

    def _load_certificate(self, node: Node) -> dict[str, str]:
        """Validates the node's files from the operator's CA, and returns them."""
        path, key = node.option("tls_certificate"), _read_provided(node, "key")
        certificates = _read_provided_certificates(node, "certificate") + _read_provided_certificates(node, "chain")
        chain = tuple(dict.fromkeys(certificates))
        if not pki.key_matches(key, chain[0]):
            raise AnsibleError(
                f"{node.option('tls_key')} does not match the first certificate in {path}, or is no PEM key without a "
                "passphrase"
            )
        names = [node.variables["facts_node"]["address"]] if "facts_node" in node.variables else []
        trusted = _read_provided_certificates(node, "authority")
        if reason := pki.node_certificate_error(chain, trusted, names + list(node.option("tls_names", []))):
            raise AnsibleError(f"{path} {reason}")
        # Without the validity period: this run may renew a CA that has expired.
        is_unknown = self._source and pki.verification_error(chain, self._source.authorities.items, "-no_check_time")
        if is_unknown and self.rotation.phase is Phase.SETTLED:
            raise AnsibleError(f"the nodes do not trust the CA of {path} yet. Move them to it with {ROTATE}")
        installed = pki.split_certificates(node.files.get(files.CERTIFICATE, ""))
        is_no_shorter = installed and pki.expiry(installed[0]) <= pki.expiry(chain[0])
        if pki.remaining(chain[0]) < timedelta(days=_ALARM_DAYS) and not is_no_shorter:
            raise AnsibleError(f"{path} expires within {_ALARM_DAYS} days, so the node would raise an alarm. Renew it")
        return {files.CERTIFICATE: "".join(chain), files.KEY: key}
