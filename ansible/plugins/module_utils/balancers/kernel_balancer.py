"""Changes the agent of a gateway or director together with its daemons.

The role renders the request's `files`. An empty text means that the host must not have the collection's file. A daemon
whose file is not listed belongs to the operator."""

from __future__ import annotations

import http.client
import json
from abc import abstractmethod
from contextlib import suppress
from typing import Final

from .agent_options import list_option_values
from .balancer import Balancer, Change
from .daemons import (
    ANNOUNCE_UNIT,
    KEEPALIVED_FILE,
    NETWORKD_FILE,
    UNITS_BY_FILE,
    VIRTUAL_SERVERS_FILE,
    list_routers_without_bfd,
    read_bgp_sessions,
    retire_daemon,
    validate_configs,
)
from .files import Files, locate, read_file, read_json, select_changed, write_files
from .host import RELOAD_TIMEOUT_S, HostProblem, Json, is_active, is_enabled, restart_unit, run, wait_until
from .ownership import is_written_by_collection
from .sockets import connect, send_get

VERIFY_TIMEOUT_S = 30.0
"""Long enough for a restarted agent to check its backends, and for a BGP session to come up."""
BFD_TIMEOUT_S = 5.0
"""Long enough for a BFD session to follow its BGP session."""
_FORWARDING: Final = "forwarding"
_BGP: Final = "BGP"


class KernelBalancer(Balancer):
    is_kernel_balancer = True

    @property
    def options_path(self) -> str:
        return f"/etc/default/{self.unit}"

    @abstractmethod
    def complete_files(self, files: Files, settings: Json, /) -> Files:
        """Validates the services, and returns the files with the parts that only the host can generate."""

    def prepare(self, request: Json) -> Change:
        files = {
            path: text or None for path, text in request["files"].items() if text or is_written_by_collection(path)
        }
        files |= {self.services_path: request["services"] or None, self.options_path: request["options"]}
        files = self.complete_files(files, request["settings"])
        changed = files if self.is_interrupted else select_changed(files)
        validate_configs(changed)
        daemons = [ANNOUNCE_UNIT] if request["settings"].get("announces") else []
        daemons += [unit for path, unit in UNITS_BY_FILE.items() if files.get(path)]
        reloads = [unit for unit in daemons if not is_active(unit)]
        reloads += [unit for path, unit in UNITS_BY_FILE.items() if path in changed]
        if ANNOUNCE_UNIT in set(read_json(self.record_path).get("daemons", ())) - set(daemons):
            reloads.append(ANNOUNCE_UNIT)
        warnings = []
        if KEEPALIVED_FILE not in files and is_active("keepalived") and not is_enabled("keepalived"):
            warnings.append("keepalived will not start at the next boot: systemctl enable keepalived")
        if changed.get(NETWORKD_FILE) and is_active("systemd-networkd"):
            warnings.append(
                "systemd-networkd can delete the announced routes until it has read its new setting: "
                "systemctl restart systemd-networkd"
            )
        restarts = self.options_path in changed or not is_active(self.unit)
        units = (self.unit, *daemons)
        return Change(files, {"daemons": daemons}, units, restarts, tuple(dict.fromkeys(reloads)), warnings=warnings)

    def activate(self, change: Change, journal: Json, /) -> None:
        self.save_journal(journal | {"reloads": sorted({*journal.get("reloads", ()), *change.reloads})})
        self.move_to(change)

    def revert(self, journal: Json, /) -> None:
        files = journal["files"]
        restarts = files[self.options_path] != read_file(self.options_path) or not is_active(self.unit)
        self.move_to(Change(files, {}, tuple(journal["active"]), restarts, tuple(journal.get("reloads", ()))))

    def move_to(self, change: Change) -> None:
        """Updates the agent before the daemons attract traffic, and stops it only after they have withdrawn."""
        changed = select_changed(change.files)
        reloads = self._read_balancer().get("reloads", 0)
        write_files({path: text for path, text in changed.items() if text is not None})
        if self.unit in change.units and change.restarts_agent:
            restart_unit(self.unit)
        elif self.unit in change.units and changed.get(self.services_path):
            self._wait_for_reload(reloads)
        for unit in change.reloads:
            if unit in change.units:
                restart_unit(unit, "reload-or-restart")
            else:
                retire_daemon(unit)
        if VIRTUAL_SERVERS_FILE in changed and is_active("keepalived"):
            restart_unit("keepalived", "reload")
        if self.unit not in change.units:
            run("systemctl", "stop", self.unit)
        write_files(changed)

    def list_working(self, record: Json, /) -> list[str]:
        """The rules apply only to packets from other hosts, so this is the agent's view of them and of the backends."""
        balancer = self._read_balancer()
        healthy = {*balancer.get("targets", ()), *balancer.get("out_of_service", ())} - set(balancer.get("down", ()))
        working = sorted({f"the service {name.partition('/')[0]}" for name in healthy})
        if balancer.get("forwarding") and not balancer.get("fault"):
            working.append(_FORWARDING)
        if "bird" in record["daemons"] and "Established" in read_bgp_sessions().values():
            working.append(_BGP)
        return working

    def verify(self, journal: Json, /) -> list[str]:
        if not wait_until(lambda: not self._list_failing(journal), VERIFY_TIMEOUT_S):
            causes = [self._read_balancer().get("why"), *self._describe_failed_sessions(journal)]
            cause = "; ".join(filter(None, causes)) or f"journalctl -u {self.unit}"
            raise HostProblem(f"{' and '.join(self._list_failing(journal))} stopped working ({cause})")
        return self._describe_failed_sessions(journal) + self._describe_missing_bfd(journal)

    def query_agent(self, target: str) -> tuple[int, bytes]:
        """Returns the status and the body of the agent's response, or 0 if there is none."""
        paths = [f"/run/{self.unit}/control", *list_option_values(read_file(self.options_path), "--control")]
        with suppress(OSError, http.client.HTTPException):
            return send_get(connect(str(locate(paths[-1]))), "agent", target)
        return 0, b""

    def _read_balancer(self) -> Json:
        status, body = self.query_agent("/status")
        return dict(json.loads(body).get("balancer", {})) if status == 200 else {}

    def _wait_for_reload(self, reloads: int) -> None:
        if not wait_until(lambda: self._read_balancer().get("reloads", 0) > reloads, RELOAD_TIMEOUT_S):
            cause = self._read_balancer().get("why") or f"journalctl -u {self.unit}"
            raise HostProblem(f"the agent did not load the services ({cause})")

    def _list_failing(self, journal: Json) -> list[str]:
        """Returns what has worked before, is still configured, and does not work now."""
        record = journal["record"]
        configured = {f"the service {name}" for name in self._read_balancer().get("services", ())} | {_FORWARDING}
        configured |= {_BGP} if "bird" in record["daemons"] else set()
        expected = configured.intersection(journal["worked"]) if self.services_path in record["files"] else set()
        stopped = [unit for unit in record["daemons"] if not is_active(unit)]
        return sorted(expected.difference(self.list_working(record))) + stopped

    def _describe_failed_sessions(self, journal: Json) -> list[str]:
        sessions = read_bgp_sessions() if "bird" in journal["record"]["daemons"] else {}
        return [
            f"the BGP session {name} is down: {state}" for name, state in sessions.items() if state != "Established"
        ]

    def _describe_missing_bfd(self, journal: Json) -> list[str]:
        if "bird" not in journal["record"]["daemons"] or wait_until(
            lambda: not list_routers_without_bfd(), BFD_TIMEOUT_S
        ):
            return []
        return [
            f"the router {router} has no BFD session with this gateway, so it would send clients to a dead gateway "
            "for up to 9 s. Enable BFD on the router"
            for router in list_routers_without_bfd()
        ]
