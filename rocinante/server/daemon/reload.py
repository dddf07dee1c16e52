"""Reloads files while the node is running: the cluster YAML, the access tokens, the callers' permissions and the
certificates.

Each file is validated before it is used. If it is invalid, the node keeps the previous version and raises an alarm with
the reason. The other files are still applied, because revoking a stolen token must work even if the YAML is invalid.

Some YAML options take effect at runtime (SIGHUP), and others require a restart (see `plan_reload`). Every reload lists
the latter again until the node restarts, because the file is compared with the running configuration."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields, is_dataclass, replace
from pathlib import Path
from typing import Any, Final

from rocinante.config import AuditTarget, ClusterConfig, load_config
from rocinante.config.parsers import META, Option
from rocinante.errors import ConfigError
from rocinante.protocol_texts import Alarm
from rocinante.raft.options import RaftOptions
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.api.rest import RestServer
from rocinante.server.auth.access_file import read_access
from rocinante.server.node.consensus.ticker import core_options
from rocinante.server.node.node import Node

logger = logging.getLogger(__name__)

_CONFIGURATION: Final = "the configuration"
_ACCESS: Final = "the access files"
_AUDIT: Final = "the audit log"
_ALARMS: Final = {
    _CONFIGURATION: Alarm.CONFIGURATION_REFUSED,
    _ACCESS: Alarm.ACCESS_REFUSED,
    _AUDIT: Alarm.AUDIT_REFUSED,
}


NEEDS_RESTART: Final = frozenset(
    {
        "name",
        "datacenter",
        "controllers",
        "cleanupOnFailure",  # applies only to the first start
        "timers.tickMs",
        "storage.engine",
        "storage.dataDir",
        "grpc.transport",
        "rest.threads",
        "tls.authority",
        "tls.certificate",
        "tls.key",
    }
)
_OF_THE_CLUSTER: Final = {"name": "name", "datacenter": "datacenter", "cleanup_on_failure": "cleanupOnFailure"}
_SHOWN_CHARACTERS_MAX: Final = 100


class Reloading:
    """Reloads the configuration, access files and certificates of a running node. Use it only from the main thread."""

    def __init__(self, path: Path, config: ClusterConfig, node: Node, server: GrpcServer, rest: RestServer) -> None:
        """Creates the reloader. `config` is the configuration that the node was started with."""
        self._path = path
        self._config = config
        self._node, self._server, self._rest = node, server, rest
        self._told: tuple[str, ...] = ()
        """Certificate alarms that have already been logged."""
        self._tell_alarms()

    def reload(self) -> None:
        """Handles SIGHUP: applies the options that can change at runtime, and logs those that require a restart."""
        changed: list[str] = []
        late: Sequence[str] = ()
        try:
            config, warnings = load_config(self._path)
        except ConfigError as error:
            self._refuse(_CONFIGURATION, error)
        else:
            for warning in warnings:
                logger.warning("%s", warning)
            planned = plan(self._config, config)
            self._adopt(planned)
            self._config = planned.running
            changed, late = list(planned.changed), planned.needs_restart
            self._accept(_CONFIGURATION)
        changed += self._tried(_AUDIT, self._adopt_audit)
        changed += self._tried(_ACCESS, self._adopt_access)
        if self._node.tls is not None:
            self._node.tls.plain = self._config.tls.plain
            if self.renew():
                changed.append("the certificates")
        if changed or not self._node.file_alarms:
            logger.info("configuration reloaded: %s", "; ".join(changed) or "nothing changed")
            self._node.monitor.note("reload", f"the configuration was reloaded: {'; '.join(changed) or 'no change'}")
        if late:
            logger.warning("these changes require a restart: %s", "; ".join(late))

    def _adopt(self, planned: Plan) -> None:
        config = planned.running
        logging.getLogger().setLevel(config.log.level.upper())
        self._node.adopt(config, planned.core)
        self._rest.allow_hosts(config.rest.allowed_hosts)

    def _tried(self, what: str, take: Callable[[], list[str]]) -> list[str]:
        """Reloads one kind of file and returns descriptions of the changes. Raises an alarm if the file is invalid."""
        try:
            changed = take()
        except ConfigError as error:
            self._refuse(what, error)
            return []
        self._accept(what)
        return changed

    def _refuse(self, what: str, error: ConfigError) -> None:
        more = f" (and {len(error.problems) - 1} more)" if len(error.problems) > 1 else ""
        logger.error("%s was not reloaded:\n%s", _CONFIGURATION, error)
        alarm = f"{_ALARMS[what]} cannot be used, so the node keeps its previous settings: {error.problems[0]}{more}"
        self._node.file_alarms = {**self._node.file_alarms, what: f"{alarm}. Fix the problem and reload again"}
        logger.error("ALARM: %s", self._node.file_alarms[what])

    def _accept(self, what: str) -> None:
        if what in self._node.file_alarms:
            self._node.file_alarms = {known: why for known, why in self._node.file_alarms.items() if known != what}
            logger.warning("alarm cleared: %s can be used again", what)

    def _adopt_audit(self) -> list[str]:
        auth = self._config.auth
        self._node.keyring.audit.adopt(to_log=auth.audit is AuditTarget.LOG, file=auth.audit_file)
        return []

    def _adopt_access(self) -> list[str]:
        """Applies the new access files. If any caller has lost permissions, closes all streams; clients that are still
        authorized reopen them."""
        keyring = self._node.keyring
        before = keyring.policy
        keyring.adopt(*read_access(self._config.auth))
        if keyring.policy.lets_in_fewer_than(before):
            self._server.end_streams("the access tokens have changed")
            self._rest.end_streams()
        return [f"the access tokens ({keyring.policy.described})"] if keyring.policy != before else []

    def renew(self) -> bool:
        """Loads replaced certificates for new connections if they are valid. Returns whether new certificates were
        loaded."""
        tls = self._node.tls
        if tls is None:
            return False
        try:
            is_new = tls.renew()
        except ConfigError:
            is_new = False  # `tls.alarms` has the reason
        if is_new:
            logger.info("loaded new certificates from %s", tls.files.certificate)
        self._tell_alarms()
        return is_new

    def _tell_alarms(self) -> None:
        """Logs each certificate alarm when it first appears, and a message when all have cleared."""
        alarms = self._node.tls.alarms if self._node.tls is not None else ()
        for alarm in alarms:
            if Alarm.of(alarm) not in map(Alarm.of, self._told):
                logger.error("ALARM: %s", alarm)
        if self._told and not alarms:
            logger.warning("alarm cleared: the certificates are valid again")
        self._told = alarms


@dataclass(frozen=True, slots=True)
class Plan:
    """The effect of a configuration reload. Each listed change names an option, with its old and new values if they are
    short."""

    running: ClusterConfig
    """The configuration in effect after the reload."""
    core: RaftOptions
    changed: tuple[str, ...]
    needs_restart: tuple[str, ...]


def plan(running: ClusterConfig, wanted: ClusterConfig) -> Plan:
    """Compares the running and the requested configuration and returns the resulting `ReloadPlan`. Has no side
    effects."""
    result = running
    differences: dict[str, str] = {}
    for field in fields(ClusterConfig):
        old, new = getattr(running, field.name), getattr(wanted, field.name)
        key = _OF_THE_CLUSTER.get(field.name, field.name)
        if field.name in _OF_THE_CLUSTER or not is_dataclass(old):
            adopted, found = _value(key, old, new)
        else:
            adopted, found = _section(key, old, new)
        differences |= found
        result = replace(result, **{field.name: adopted})
    core, refused = _core(running, result)
    if refused:
        result = replace(result, timers=running.timers, rotation=running.rotation)
    late = {
        key for key in differences if key in NEEDS_RESTART or (refused and key.startswith(("timers.", "rotation.")))
    }
    return Plan(
        result,
        core,
        tuple(text for key, text in differences.items() if key not in late),
        tuple(text for key, text in differences.items() if key in late),
    )


def _core(running: ClusterConfig, wanted: ClusterConfig) -> tuple[RaftOptions, bool]:
    """Returns the Raft options and whether the new timer values were rejected. They are rejected if they are not a
    whole number of ticks, because the tick length cannot change at runtime."""
    try:
        return core_options(wanted), False
    except ValueError:
        return core_options(running), True


def _section(name: str, old: Any, new: Any) -> tuple[Any, dict[str, str]]:
    """Returns one configuration section as it will be after the reload, and its differences by key."""
    result = old
    differences: dict[str, str] = {}
    for field in fields(old):
        described = field.metadata[META]
        assert isinstance(described, Option)
        adopted, found = _value(f"{name}.{described.key}", getattr(old, field.name), getattr(new, field.name))
        result = replace(result, **{field.name: adopted})
        differences |= found
    return result, differences


def _value(key: str, old: Any, new: Any) -> tuple[Any, dict[str, str]]:
    if old == new:
        return old, {}
    change = f"{old} -> {new}"
    text = f"{key} ({change})" if len(change) <= _SHOWN_CHARACTERS_MAX else key
    return (old if key in NEEDS_RESTART else new), {key: text}
