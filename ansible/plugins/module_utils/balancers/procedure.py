"""Changes the settings of a proxy, a gateway or a director on one host. The agent role calls these steps:

    plan       validates the change, tests the new backends, compares it with the next boot, and changes nothing
    apply      saves the previous state in a journal, activates the change, and tests the services
    commit     tests them again after the agents have passed their check, records the result, and deletes the journal
    restore    returns to the state in the journal

A request has the inventory's `settings`, and the text of the `services` and `options` files. Without them, a proxy's
recorded settings and files apply, which is how an upgrade regenerates them. The journal outlasts an interrupted run,
so the next run can still return to the last state that worked."""

from __future__ import annotations

import itertools
import json
import shutil
import time
from contextlib import suppress

from .backend_check import check_addresses, check_backends
from .balancer import Balancer, Change
from .files import digest, format_diff, locate, read_file, read_files, read_json, select_changed, write_files
from .host import HostProblem, Json, is_active, is_enabled, run, wait_until
from .kernel_settings import list_boot_conflicts, parse_sysctls, read_sysctl, write_sysctls
from .ownership import check_ownership, keep_copies

RECOVERY_TIMEOUT_S = 30.0


def plan(balancer: Balancer, request: Json) -> Json:
    if request.get("is_dry_run") and not shutil.which("rocinante"):  # a real run would have installed it
        planned = {balancer.services_path: request["services"] or None, **request.get("files", {})}
        check_ownership((path for path, text in planned.items() if text), request.get("replace", ()))
        return {"is_due": True, "has_effect": True, "lines": format_diff(planned), "notices": []}
    change = _prepare(balancer, request)
    changed = select_changed(change.files)
    notices = list(change.warnings)
    conflicts = list(
        list_boot_conflicts(balancer.sysctl_path, change.files.get(balancer.sysctl_path), balancer.modules)
    )
    if conflicts and "settings" in request:  # they must not block an upgrade, or the revocation of a token
        raise HostProblem("; ".join(conflicts))
    services = change.files[balancer.services_path]
    previous = (
        read_json(balancer.journal_path).get("files", {}).get(balancer.services_path, read_file(balancer.services_path))
    )
    reachable = None
    is_checked = "settings" in request and not request.get("allow_outage")
    if services and services != previous and is_checked:
        reachable = check_backends(services, previous, is_kernel_balancer=balancer.is_kernel_balancer)
        if reachable is None and previous:
            notices.append("the installed release cannot test the backends before they are activated")
    if previous and services != previous and is_checked:
        check_addresses(services, previous, is_kernel_balancer=balancer.is_kernel_balancer)
    has_effect = _has_effect(balancer, change)
    return {
        "is_due": has_effect or change.record != read_json(balancer.record_path),
        "has_effect": has_effect,
        "interrupts": change.interrupts or (change.restarts_agent and is_active(balancer.unit)),
        "reloads": list(change.reloads),
        "needs_operator": balancer.needs_operator,
        "frontends": [address for item in reachable or () if item["protocol"] == "tcp" for address in item["listen"]],
        "lines": format_diff(changed),
        "notices": notices + conflicts,
    }


def apply(balancer: Balancer, request: Json) -> Json:
    if "settings" not in request and balancer.is_interrupted and read_json(balancer.record_path):
        restore(balancer, {})  # the recorded settings do not describe the files of an interrupted change
    change = _prepare(balancer, request | {"may_write": True})
    has_effect = _has_effect(balancer, change)
    previous_files = read_files(change.files)
    balancer.filter.install(change.files)  # before the host forwards anything
    sysctls = _configure_kernel(balancer, change)  # first, because `nginx -t` binds its addresses
    try:
        balancer.validate_in_place(change)
    except HostProblem:
        write_sysctls(sysctls)
        raise
    journal = read_json(balancer.journal_path) or {"files": {}, "worked": balancer.list_working(change.record)}
    replaced = [path for path, text in select_changed(change.files).items() if text and path not in journal["files"]]
    notices = list(keep_copies(replaced, read_json(balancer.record_path).get("files", {})))
    units = [unit for unit in (*change.units, *change.reloads) if unit not in journal.get("units", ())]
    journal |= {
        "files": previous_files | journal["files"],
        "sysctls": sysctls | journal.get("sysctls", {}),
        "units": sorted({*journal.get("units", ()), *units}),
        "active": sorted({*journal.get("active", ()), *filter(is_active, units)}),
        "enabled": sorted({*journal.get("enabled", ()), *filter(is_enabled, units)}),
        "worked": [] if request.get("allow_outage") else journal["worked"],
        "record": change.record,
    }
    balancer.save_journal(journal)
    balancer.activate(change, journal)
    for unit in itertools.filterfalse(is_enabled, change.units):
        run("systemctl", "enable", unit)
    balancer.verify(journal)  # without delay, because users are affected too
    return {"changed": has_effect, "time_s": time.monotonic(), "notices": [*change.warnings, *notices]}


def commit(balancer: Balancer, _request: Json) -> Json:
    journal = read_json(balancer.journal_path)
    notices = balancer.verify(journal)
    write_files({balancer.record_path: json.dumps(journal["record"], indent=2), balancer.journal_path: None})
    locate(balancer.record_path).touch()  # host_agents.py compares its time with the package's
    return {"notices": notices}


def restore(balancer: Balancer, _request: Json) -> Json:
    """Returns whether there was anything to restore. Raises HostProblem unless the host serves as it did before."""
    if not (journal := read_json(balancer.journal_path)):
        return {"changed": False}
    balancer.revert(journal)
    write_sysctls(journal.get("sysctls", {}))
    balancer.filter.install(journal["files"])
    for unit in journal.get("units", ()):
        if is_enabled(unit) != (unit in journal["enabled"]):
            run("systemctl", "enable" if unit in journal["enabled"] else "disable", unit)
    write_files({balancer.journal_path: None})

    def list_failing() -> list[str]:
        return sorted(set(journal["worked"]) - set(balancer.list_working(journal["record"])))

    if journal["worked"] and not wait_until(lambda: not list_failing(), RECOVERY_TIMEOUT_S):
        raise HostProblem(f"it has its previous files, but this still fails: {', '.join(list_failing())}")
    return {"changed": True}


def _prepare(balancer: Balancer, request: Json) -> Change:
    change = balancer.prepare(request)
    check_ownership(select_changed(change.files), request.get("replace", ()))
    digests = {path: digest(text) for path, text in change.files.items() if text is not None}
    return change._replace(record=change.record | {"files": digests})


def _has_effect(balancer: Balancer, change: Change) -> bool:
    sysctls = parse_sysctls(change.files.get(balancer.sysctl_path))
    return (
        bool(select_changed(change.files) or change.restarts_agent or change.reloads)
        or any(read_sysctl(name) != value for name, value in sysctls.items())
        or not all(map(is_enabled, change.units))
        or balancer.filter.is_missing(change.files)
    )


def _configure_kernel(balancer: Balancer, change: Change) -> dict[str, str]:
    """Returns the previous values of the required settings that have changed."""
    text = change.files.get(balancer.sysctl_path)
    if not all(map(read_sysctl, parse_sysctls(text))):
        run("modprobe", "--all", *balancer.modules)
    with suppress(OSError):
        write_sysctls(parse_sysctls(text, are_optional=True))
    return write_sysctls(parse_sysctls(text))
