"""Reloads files while the node is running: the cluster YAML, the access tokens, the callers' permissions and the
certificates.

Each file is validated before it is used. If it is invalid, the node keeps the previous version and raises an alarm with
the reason. The other files are still applied, because revoking a stolen token must work even if the YAML is invalid.

Some YAML options take effect at runtime (SIGHUP), and others require a restart (see `plan_reload`). Every reload lists
the latter again until the node restarts, because the file is compared with the running configuration."""

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields, is_dataclass, replace
from pathlib import Path
from typing import Any, Final

from rocinante.config import AuditTarget, ClusterConfig, StorageEngine, load_config
from rocinante.config.parsers import OPTION_METADATA_KEY, ConfigOptionSpec
from rocinante.error_fragments import Alarm
from rocinante.errors import ConfigError
from rocinante.raft.options import RaftOptions
from rocinante.server.api.rest import RestServer
from rocinante.server.auth.config_checks import require_authentication
from rocinante.server.daemon.credentials import configure_tls, load_credentials
from rocinante.server.node.consensus.ticker import build_raft_options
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


RESTART_REQUIRED_OPTIONS: Final = frozenset(
    {
        "name",
        "datacenter",
        "controllers",
        "cleanupOnFailure",  # applies only to the first start
        "timers.tickMs",
        "storage.engine",
        "storage.dataDir",
        "storage.cacheBytes",
        "grpc.transport",
        "rest.threads",
        "auth.secretFile",
        "tls.authority",
        "tls.certificate",
        "tls.key",
    }
)
_TOP_LEVEL_KEYS: Final = {"name": "name", "datacenter": "datacenter", "cleanup_on_failure": "cleanupOnFailure"}
_MEMBER_LIST: Final = "controllers (the list of nodes)"
_CHANGE_TEXT_LENGTH_MAX: Final = 100


class ConfigReloader:
    """Reloads the configuration, access files and certificates of a running node. Use it only from the main thread."""

    def __init__(self, path: Path, config: ClusterConfig, listen: Sequence[str], node: Node, rest: RestServer) -> None:
        """Creates the reloader for a node that was started with `config`, and listens on the addresses `listen`."""
        self._listen = listen
        self._path = path
        self._config = config
        self._node = node
        self._rest = rest
        self._logged_alarms: tuple[str, ...] = ()
        """Certificate alarms that have already been logged."""
        self._log_certificate_alarms()

    def reload(self) -> None:
        """Handles SIGHUP: applies the options that can change at runtime, and logs those that require a restart."""
        changed: list[str] = []
        restart_required: Sequence[str] = ()
        try:
            config, warnings = load_config(self._path)
            plan = plan_reload(self._config, config, self._node.node_config.id)
            require_authentication(self._path, config, self._listen)
            self._check_permanent_values(config)
            if plan.running.auth.secret_file != config.auth.secret_file == config.auth.node_token_file:
                raise ConfigError([f"{config.auth.secret_file}: a node begins to use a secret only when it restarts"])
        except ConfigError as error:
            self._raise_file_alarm(_CONFIGURATION, error)
        else:
            for warning in warnings:
                logger.warning("%s", warning)
            self._apply_reload_plan(plan)
            self._config = plan.running
            changed, restart_required = list(plan.changed), plan.needs_restart
            self._clear_file_alarm(_CONFIGURATION)
        changed += self._try_reload_file(_AUDIT, self._reload_audit_log)
        changed += self._try_reload_file(_ACCESS, self._reload_access_files)
        if (tls := self._node.tls) is not None:
            configure_tls(tls, self._config, self._node.policy_store)
            tls.files = self._config.tls_files or tls.files
            if self.reload_certificates():
                changed.append("the certificates")
        self._node.publish_config_report()
        if changed or not self._node.file_alarms:
            logger.info("configuration reloaded: %s", "; ".join(changed) or "nothing changed")
            self._node.monitor.queue_event(
                "reload", f"the configuration was reloaded: {'; '.join(changed) or 'no change'}"
            )
        if restart_required:
            logger.warning("these changes require a restart: %s", "; ".join(restart_required))

    def _check_permanent_values(self, requested: ClusterConfig) -> None:
        """Raises ConfigError if the node could not restart with its data."""
        running = self._config
        if requested.storage.engine is not StorageEngine.MEMORY and requested.cluster_id() != running.cluster_id():
            owner = f"the cluster {running.name} in {running.datacenter}"
            raise ConfigError([f"{self._path}: the data belongs to {owner}: revert `name` or `datacenter`"])

    def _apply_reload_plan(self, plan: ReloadPlan) -> None:
        config = plan.running
        logging.getLogger().setLevel(config.log.level.upper())
        self._node.apply_config(config, plan.raft_options)
        self._rest.set_allowed_hosts(config.allowed_hosts)

    def _try_reload_file(self, file_kind: str, load: Callable[[], list[str]]) -> list[str]:
        """Reloads one kind of file and returns descriptions of the changes. Raises an alarm if the file is invalid."""
        try:
            changed = load()
        except ConfigError as error:
            self._raise_file_alarm(file_kind, error)
            return []
        self._clear_file_alarm(file_kind)
        return changed

    def _raise_file_alarm(self, file_kind: str, error: ConfigError) -> None:
        more_problems = f" (and {len(error.problems) - 1} more)" if len(error.problems) > 1 else ""
        logger.error("%s %s not reloaded:\n%s", file_kind, "were" if file_kind == _ACCESS else "was", error)
        alarm = _ALARMS[file_kind].describe(
            f" cannot be used, so the node keeps its previous settings: {error.problems[0]}{more_problems}. "
            "Fix the problem and reload again"
        )
        self._node.file_alarms = {**self._node.file_alarms, file_kind: alarm}
        logger.error("ALARM: %s", self._node.file_alarms[file_kind])

    def _clear_file_alarm(self, file_kind: str) -> None:
        if file_kind in self._node.file_alarms:
            self._node.file_alarms = {
                other_kind: alarm for other_kind, alarm in self._node.file_alarms.items() if other_kind != file_kind
            }
            logger.warning("alarm cleared: %s can be used again", file_kind)

    def _reload_audit_log(self) -> list[str]:
        auth = self._config.auth
        self._node.policy_store.audit.configure(to_log=auth.audit is AuditTarget.LOG, file=auth.audit_file)
        return []

    def _reload_access_files(self) -> list[str]:
        """Applies the new access files, and returns a description of the change."""
        policy_store = self._node.policy_store
        previous = policy_store.tokens, policy_store.grants
        load_credentials(self._path, self._config, policy_store)
        has_changed = (policy_store.tokens, policy_store.grants) != previous
        return [f"the access tokens ({policy_store.summary})"] if has_changed else []

    def reload_certificates(self) -> bool:
        """Loads replaced certificates for new connections if they are valid. Returns whether new certificates were
        loaded."""
        tls = self._node.tls
        if tls is None:
            return False
        try:
            is_new = tls.reload()
        except ConfigError:
            is_new = False  # `tls.alarms` has the reason
        if is_new:
            logger.info("loaded new certificates from %s", tls.files.certificate)
            self._node.publish_config_report()
        self._log_certificate_alarms()
        return is_new

    def _log_certificate_alarms(self) -> None:
        """Logs each certificate alarm when it first appears, and a message when all have cleared."""
        alarms = self._node.tls.alarms if self._node.tls is not None else ()
        for alarm in alarms:
            if Alarm.of(alarm) not in map(Alarm.of, self._logged_alarms):
                logger.error("ALARM: %s", alarm)
        if self._logged_alarms and not alarms:
            logger.warning("alarm cleared: the certificates are valid again")
        self._logged_alarms = alarms


@dataclass(frozen=True, slots=True)
class ReloadPlan:
    """The effect of a configuration reload. Each listed change names an option, with its old and new values if they are
    short."""

    running: ClusterConfig
    """The configuration in effect after the reload."""
    raft_options: RaftOptions
    changed: tuple[str, ...]
    needs_restart: tuple[str, ...]


def plan_reload(running: ClusterConfig, requested: ClusterConfig, node_id: int) -> ReloadPlan:
    """Compares the running and the requested configuration and returns the resulting `ReloadPlan`. Has no side
    effects. `node_id` is the ID of the running node."""
    # Nodes that were added to the list or removed from it need no restart, unlike a change of a listed one.
    running_nodes = {node.id: node for node in running.controllers}
    nodes = {node.id: running_nodes.get(node.id, node) for node in requested.controllers}
    nodes.setdefault(node_id, running_nodes[node_id])
    differences = {} if nodes.keys() == running_nodes.keys() else {_MEMBER_LIST: _MEMBER_LIST}
    result = running = replace(running, controllers=tuple(nodes.values()))
    for field in fields(ClusterConfig):
        old, new = getattr(running, field.name), getattr(requested, field.name)
        key = _TOP_LEVEL_KEYS.get(field.name, field.name)
        if field.name in _TOP_LEVEL_KEYS or not is_dataclass(old):
            effective, changes = _diff_config_value(key, old, new)
        else:
            effective, changes = _diff_config_section(key, old, new)
        differences |= changes
        result = replace(result, **{field.name: effective})
    raft_options, timers_rejected = _plan_raft_options(running, result)
    if timers_rejected:
        result = replace(result, timers=running.timers, rotation=running.rotation)
    restart_required = {
        key
        for key in differences
        if key in RESTART_REQUIRED_OPTIONS or (timers_rejected and key.startswith(("timers.", "rotation.")))
    }
    return ReloadPlan(
        result,
        raft_options,
        tuple(text for key, text in differences.items() if key not in restart_required),
        tuple(text for key, text in differences.items() if key in restart_required),
    )


def _plan_raft_options(running: ClusterConfig, requested: ClusterConfig) -> tuple[RaftOptions, bool]:
    """Returns the Raft options and whether the new timer values were rejected. They are rejected if they are not a
    whole number of ticks, because the tick length cannot change at runtime."""
    try:
        return build_raft_options(requested), False
    except ValueError:
        return build_raft_options(running), True


def _diff_config_section(name: str, old: Any, new: Any) -> tuple[Any, dict[str, str]]:
    """Returns one configuration section as it will be after the reload, and its differences by key."""
    result = old
    differences: dict[str, str] = {}
    for field in fields(old):
        option = field.metadata[OPTION_METADATA_KEY]
        assert isinstance(option, ConfigOptionSpec)
        effective, changes = _diff_config_value(
            f"{name}.{option.key}", getattr(old, field.name), getattr(new, field.name)
        )
        result = replace(result, **{field.name: effective})
        differences |= changes
    return result, differences


def _diff_config_value(key: str, old: Any, new: Any) -> tuple[Any, dict[str, str]]:
    if old == new:
        return old, {}
    change = f"{old} -> {new}"
    text = f"{key} ({change})" if len(change) <= _CHANGE_TEXT_LENGTH_MAX else key
    return (old if key in RESTART_REQUIRED_OPTIONS else new), {key: text}
