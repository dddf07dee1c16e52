"""Decides which TLS files a host gets, and maintains the CA directory. Runs on the control machine.

It reads a request as JSON from standard input (`configure_tls_request` in vars/main.yml), runs the action that the
command line names, and prints a JSON object: `error`, or the result of the action.

The CA directory contains `authority.crt` (all CAs that nodes and clients trust) and `authority.key`, and during a
rotation `next.crt` and `next.key`. With the operator's own CA only a rotation uses it, for `authority.crt`.
`retired.crt` has the CAs that rotations have removed. A host that still trusts one was down at the time, and gets new
files as if it had none.

Two invariants keep the nodes connected. Every host already trusts a certificate before it is installed anywhere, and
only the last step of a rotation removes a CA from a host.
"""

from __future__ import annotations

import json
import os
import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

import certificates as pki
from certificates import Certificates, PrivateKey, TlsError
from cryptography import x509

DAYS_DEFAULT: Final = 397
DAYS_MIN: Final = 30
RENEW_DAYS: Final = 30
ALARM_DAYS: Final = 14
"""A node raises an alarm this long before its certificate expires, and any alarm fails the health gate."""
HOST_AUTHORITY: Final = "/etc/rocinante/tls/authority.crt"
ROTATE: Final = "playbooks/rotate_authority.yml"
FINISH_ROTATION: Final = f"{ROTATE} -e configure_clients_know=true"

Result = dict[str, Any]


@dataclass(frozen=True)
class Host:
    """The TLS files currently on a host. A file that is absent or damaged has no certificates."""

    has_authority: bool
    trusted: Certificates
    chain: Certificates
    key_matches: bool
    interrupted: bool

    @classmethod
    def parse(cls, output: str) -> Host:
        """Parses the output of node_files.py."""
        state = json.loads(output or "{}")
        trusted, chain = (_parse_or_empty(state.get(name) or "") for name in ("authority", "certificate"))
        has_authority = state.get("authority") is not None
        return cls(has_authority, trusted, chain, state.get("key_matches", False), state.get("interrupted", False))


@dataclass(frozen=True)
class Identity:
    """A node's certificate with its intermediates, and its key."""

    chain: Certificates
    key: PrivateKey


class Plan:
    """The inventory's TLS settings for one host, and the state of the hosts that must accept its certificate."""

    def __init__(self, request: dict[str, Any]) -> None:
        self.request = request
        self.directory = Path(request["directory"]).expanduser()
        self._bundle_path = self.directory / "authority.crt"
        self.provided: dict[str, dict[str, str]] = {
            kind: file for kind, file in request["provided"].items() if file["path"]
        }
        own = request["hosts"][request["host"]]
        self.related = {name: host for name, host in request["hosts"].items() if _share_authority(own, host)}
        self.host = Host.parse(own["files"])
        hosts = {name: Host.parse(host["files"]) for name, host in self.related.items()}
        self._retired_path = self.directory / "retired.crt"
        self.retired = _parse_or_empty(self._retired_path.read_text()) if self._retired_path.exists() else []
        trusting = {name: host for name, host in hosts.items() if host.has_authority and not self._is_behind(host)}
        # A host that is being added may have files from an earlier membership.
        self.trusting = {name: host for name, host in trusting.items() if name != request["joining"]} or trusting
        self.days = _parse_days(request["days"])
        self.extra_names = _parse_names(request["names"], "rocinante_tls_names")
        self.required_names = [*_parse_names([request["address"]], "rocinante_address"), *self.extra_names]
        self._validate_settings(own)

    def _is_behind(self, host: Host) -> bool:
        """Returns whether a rotation has finished without the host."""
        return pki.missing_from(self.retired, host.trusted) != host.trusted

    def _validate_settings(self, own: dict[str, Any]) -> None:
        if self.provided and not {"authority", "certificate", "key"} <= set(self.provided):
            raise TlsError(
                "certificates from your own CA need all of rocinante_tls_authority, rocinante_tls_certificate and "
                "rocinante_tls_key"
            )
        if differing := [name for name, host in self.related.items() if host["authority"] != own["authority"]]:
            raise TlsError(f"rocinante_tls_authority must be the same for all nodes, but differs for {differing[0]}")

    # --- site.yml and add_node.yml

    def check(self) -> Result:
        """Validates the local CA against the hosts, and reports what a run would do."""
        if not self.provided and not self.trusting and not self._bundle_path.exists():
            if unreachable := [name for name, host in self.related.items() if host["unreachable"]]:
                raise TlsError(
                    f"there is no certificate authority in {self.directory} (rocinante_tls_directory), and it is "
                    f"unknown whether {', '.join(unreachable)} already trust one: they did not respond. Restore the "
                    "directory, or make them reachable. Remove hosts that do not exist yet from the inventory"
                )
            return {"create": True, "pending": ["authority.crt", "node.crt", "node.key"]}
        return {"create": False, "pending": list(self.configure()["files"])}

    def create(self) -> Result:
        """Creates the first CA."""
        return {"changed": self._create_authority("authority")}

    def configure(self) -> Result:
        """Returns the files that differ from those on the host."""
        if self.provided:
            bundle, identity = self._provided_certificates("authority"), self._provided_identity()
            self._require_same_authority(bundle, identity)
            return {"files": self._trust_file(bundle) | self._provided_files(identity)}
        try:
            bundle = self._read_certificates("authority.crt")
            signer, key = self._find_signer(bundle, "authority.key")
        except TlsError as error:
            trusting = f"{HOST_AUTHORITY} exists on {', '.join(self.trusting)}, but " if self.trusting else ""
            raise TlsError(
                f"{trusting}the local certificate authority is missing or incomplete: {error}. {self._remedy}"
            ) from None
        if (self.directory / "next.crt").exists() and signer in self._read_certificates("next.crt"):
            raise TlsError(f"a rotation of the certificate authority was interrupted. Finish it: {FINISH_ROTATION}")
        identity = self._issue(signer, key)
        self._require_same_authority(bundle, identity)
        return {"files": self._trust_file(bundle) | self._issued_files(identity, bundle)}

    def _require_same_authority(self, bundle: Certificates, identity: Identity) -> None:
        source = self.provided["authority"]["path"] if self.provided else self._bundle_path
        for name, host in self.trusting.items():
            if not host.trusted:
                raise TlsError(f"the certificate authority {HOST_AUTHORITY} on {name} is damaged. Remove that file")
            dropped = [each for each in pki.missing_from(bundle, host.trusted) if pki.remaining(each) > timedelta()]
            if dropped:
                subject = dropped[0].subject.rfc4514_string()
                raise TlsError(f"{name} trusts a certificate authority ({subject}) that {source} lacks. {self._remedy}")
            # Without the validity period: a CA that expired on the host may be renewed by this run.
            if reason := pki.verification_error(identity.chain, host.trusted, "-no_check_time"):
                raise TlsError(
                    f"{name} does not trust the certificate authority of {source} that signs for this node "
                    f"({reason}). {self._remedy}"
                )

    @property
    def _remedy(self) -> str:
        if self.provided:
            return (
                f"Correct rocinante_tls_authority, or move the nodes to it with {ROTATE}. If that rotation has "
                f"begun, finish it: {FINISH_ROTATION}"
            )
        if (self.directory / "next.crt").exists():
            return f"rocinante_tls_directory contains an unfinished rotation. Finish it: {FINISH_ROTATION}"
        return (
            "Set rocinante_tls_directory to the current directory of this cluster's CA, or restore it. "
            f"To replace the CA, also a lost one, run {ROTATE}"
        )

    # --- rotate_authority.yml

    def check_rotation(self) -> Result:
        """Validates everything that the requested step of a rotation needs."""
        if not self.host.trusted:
            raise TlsError(f"the host has no CA in {HOST_AUTHORITY} that could be replaced. Run site.yml first")
        if self._is_behind(self.host):
            raise TlsError("the host missed the end of the last rotation, and trusts a removed CA. Run site.yml first")
        if self._bundle_path.exists():
            if self.provided and Path(self.provided["authority"]["path"]).resolve() == self._bundle_path.resolve():
                raise TlsError(f"a rotation overwrites {self._bundle_path}. Keep rocinante_tls_authority elsewhere")
            bundle = self._read_certificates("authority.crt")
            if pki.missing_from(bundle, self.host.trusted) == self.host.trusted:
                raise TlsError(
                    f"the host trusts no certificate authority of {self.directory}, and a rotation would overwrite "
                    "that directory. Set rocinante_tls_directory to this cluster's directory, or to an empty one"
                )
        has_next = bool(self.provided) or (self.directory / "next.crt").exists()
        if has_next:
            self.certify()
        if self.request["clients_know"] and (not has_next or pki.missing_from(self.host.trusted, self._next())):
            raise TlsError(
                f"the host does not trust the next certificate authority yet. Run {ROTATE} without "
                "configure_clients_know first, and give authority.crt to all clients"
            )
        return {}

    def prepare_rotation(self) -> Result:
        """Creates the next CA if necessary, and writes authority.crt with the current CAs and the next one."""
        created = not self.provided and self._create_authority("next")
        if self.retired:  # the operator may return to an earlier CA
            self._write("retired.crt", pki.to_pem(pki.missing_from(self._next(), self.retired)))
        present = [each for host in self.trusting.values() for each in host.trusted]
        bundle = dict.fromkeys([*(present or self._read_certificates("authority.crt")), *self._next()])
        return {"changed": self._write("authority.crt", pki.to_pem(bundle)) or created}

    def certify(self) -> Result:
        """Returns a certificate of the next CA, unless the host has one."""
        if self.provided:
            return {"files": self._provided_files(self._provided_identity())}
        bundle = self._next()
        # The last step may have been interrupted after it renamed the key.
        key_file = "next.key" if (self.directory / "next.key").exists() else "authority.key"
        try:
            signer, key = self._find_signer(bundle, key_file)
        except TlsError:
            raise TlsError(
                f"the key of {self.directory / 'next.crt'} is missing or damaged. Restore next.key, or remove "
                f"next.crt and next.key and begin {ROTATE} again"
            ) from None
        return {"files": self._issued_files(self._issue(signer, key), bundle)}

    def trust(self) -> Result:
        """Returns both CAs in the first step of a rotation, and only the next one in the second."""
        bundle = self._next() if self.request["clients_know"] else self._read_certificates("authority.crt")
        if reason := pki.verification_error(self.host.chain, bundle) if self.host.chain else "":
            raise TlsError(f"the node's certificate would no longer be trusted ({reason}). Run {ROTATE} again")
        return {"files": self._trust_file(bundle)}

    def finish_rotation(self) -> Result:
        """Makes the next CA the current one. next.crt is removed last, so that an interrupted run can be repeated."""
        if self._bundle_path.exists():
            known = dict.fromkeys([*self.retired, *self._read_certificates("authority.crt")])
            self._write("retired.crt", pki.to_pem(pki.missing_from(self._next(), list(known))))
        changed = self._write("authority.crt", pki.to_pem(self._next()))
        if self.provided:
            return {"changed": changed}
        if (self.directory / "next.key").exists():
            (self.directory / "next.key").replace(self.directory / "authority.key")
        (self.directory / "next.crt").unlink()
        return {"changed": True}

    def _next(self) -> Certificates:
        return self._provided_certificates("authority") if self.provided else self._read_certificates("next.crt")

    # --- certificates from the operator's CA

    def _provided_text(self, kind: str) -> tuple[str, str]:
        file = self.provided[kind]
        if not file["content"]:
            raise TlsError(f"{file['path']} is missing, empty or unreadable, or needs a vault password")
        return file["content"], file["path"]

    def _provided_certificates(self, kind: str) -> Certificates:
        return pki.parse_certificates(*self._provided_text(kind)) if kind in self.provided else []

    def _provided_identity(self) -> Identity:
        chain = list(dict.fromkeys(self._provided_certificates("certificate") + self._provided_certificates("chain")))
        key, path = pki.parse_key(*self._provided_text("key")), self.provided["certificate"]["path"]
        if pki.public_key(key) != pki.public_key(chain[0]):
            raise TlsError(f"the key {self.provided['key']['path']} does not match the first certificate in {path}")
        if reason := pki.node_certificate_error(chain, self._provided_certificates("authority"), self.required_names):
            raise TlsError(f"{path} {reason}")
        is_no_shorter = self.host.chain and pki.validity(self.host.chain[0])[1] <= pki.validity(chain[0])[1]
        if pki.remaining(chain[0]) < timedelta(days=ALARM_DAYS) and not is_no_shorter:
            raise TlsError(f"{path} expires within {ALARM_DAYS} days, so the node would raise an alarm. Renew it")
        return Identity(chain, key)

    def _provided_files(self, identity: Identity) -> dict[str, str]:
        return {} if self.host.key_matches and self.host.chain == identity.chain else _identity_files(identity)

    # --- certificates from the collection's CA

    @property
    def _issued_names(self) -> list[x509.GeneralName]:
        return list(dict.fromkeys([x509.DNSName(self.request["name"]), *self.required_names]))

    def _issue(self, signer: x509.Certificate, signer_key: PrivateKey) -> Identity:
        certificate, key = pki.sign_node(signer, signer_key, self.request["name"], self._issued_names, self.days)
        if reason := pki.verification_error([certificate], [signer]):
            raise TlsError(f"the certificate authority in {self.directory} cannot sign: {reason}")
        return Identity([certificate], key)

    def _issued_files(self, identity: Identity, bundle: Certificates) -> dict[str, str]:
        return {} if self._can_keep_certificate(bundle) else _identity_files(identity)

    def _can_keep_certificate(self, bundle: Certificates) -> bool:
        chain = self.host.chain
        if not chain or not self.host.key_matches or pki.node_certificate_error(chain, bundle, self.required_names):
            return False
        if pki.remaining(chain[0]) < timedelta(days=min(RENEW_DAYS, self.days * 2 / 3)):
            return False
        if pki.ISSUED_HERE not in list(chain[0].subject) and not self.extra_names and self.days == DAYS_DEFAULT:
            return True  # it may be from `rocinante certificate nodes --also`, with names that clients rely on
        start, end = pki.validity(chain[0])
        return pki.alternative_names(chain[0]) == set(self._issued_names) and (end - start).days == self.days

    def _trust_file(self, bundle: Certificates) -> dict[str, str]:
        # Any installation also cleans up after an interrupted one.
        is_current = self.host.trusted == bundle and not self.host.interrupted
        return {} if is_current else {"authority.crt": pki.to_pem(bundle)}

    # --- the CA directory

    def _read(self, name: str) -> tuple[str, Path]:
        path = self.directory / name
        try:
            text = path.read_text(errors="replace")
        except OSError as error:
            raise TlsError(f"cannot read {path}: {error.strerror}") from None
        if text.startswith("$ANSIBLE_VAULT;") and not (text := self.request["decrypted"].get(name)):
            raise TlsError(f"cannot decrypt {path}. Pass its vault password, and encrypt only keys and tokens")
        return text, path

    def _read_certificates(self, name: str) -> Certificates:
        return pki.parse_certificates(*self._read(name))

    def _find_signer(self, bundle: Certificates, key_file: str) -> tuple[x509.Certificate, PrivateKey]:
        key = pki.parse_key(*self._read(key_file))
        for certificate in bundle:
            if pki.public_key(certificate) == pki.public_key(key):
                return certificate, key
        raise TlsError(f"{self.directory / key_file} does not match the CA certificate")

    def _create_authority(self, name: str) -> bool:
        if (self.directory / f"{name}.crt").exists():
            return False
        if not (self.directory / f"{name}.key").exists():
            self._write(f"{name}.key", pki.key_to_pem(pki.new_key()))
        return self._write(f"{name}.crt", pki.to_pem([pki.sign_authority(pki.parse_key(*self._read(f"{name}.key")))]))

    def _write(self, name: str, content: str) -> bool:
        """Replaces a file atomically. Returns whether it changed."""
        path = self.directory / name
        if path.exists() and path.read_text(errors="replace") == content:
            return False
        self.directory.mkdir(0o700, parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile("w", dir=self.directory, prefix=".", delete=False) as file:
            file.write(content)
            file.flush()
            os.fchmod(file.fileno(), 0o600 if name.endswith(".key") else 0o644)
            os.fsync(file.fileno())
        Path(file.name).replace(path)
        return True


def _share_authority(one: dict[str, Any], other: dict[str, Any]) -> bool:
    """Returns whether two hosts must trust each other. A datacenter may have a CA directory of its own."""
    return bool(one["datacenter"] == other["datacenter"] or one["directory"] == other["directory"])


def _identity_files(identity: Identity) -> dict[str, str]:
    return {"node.crt": pki.to_pem(identity.chain), "node.key": pki.key_to_pem(identity.key)}


def _parse_or_empty(text: str) -> Certificates:
    try:
        return pki.parse_certificates(text, "")
    except TlsError:
        return []


def _parse_days(days: object) -> int:
    if not str(days).isdecimal() or not DAYS_MIN <= int(str(days)) <= pki.AUTHORITY_DAYS:
        raise TlsError(f"rocinante_tls_days is {days!r}; expected a number from {DAYS_MIN} to {pki.AUTHORITY_DAYS}")
    return int(str(days))


def _parse_names(names: object, variable: str) -> list[x509.GeneralName]:
    if not isinstance(names, list):
        raise TlsError(f"{variable} is {names!r}; expected a list of DNS names and IP addresses")
    parsed = []
    for name in names:
        try:
            parsed.append(pki.parse_name(name))
        except ValueError:
            raise TlsError(f"{variable} contains {name!r}; expected a DNS name, *.DOMAIN or an IP address") from None
    return parsed


ACTIONS: Final[dict[str, Callable[[Plan], Result]]] = {
    "check": Plan.check,
    "create": Plan.create,
    "configure": Plan.configure,
    "check_rotation": Plan.check_rotation,
    "prepare_rotation": Plan.prepare_rotation,
    "certify": Plan.certify,
    "trust": Plan.trust,
    "finish_rotation": Plan.finish_rotation,
}


def run(action: str, request: dict[str, Any]) -> Result:
    """Runs an action, and returns its result or its error."""
    try:
        return ACTIONS[action](Plan(request))
    except (TlsError, OSError) as error:
        return {"error": str(error)}


if __name__ == "__main__":
    print(json.dumps(run(sys.argv[1], json.load(sys.stdin))))
