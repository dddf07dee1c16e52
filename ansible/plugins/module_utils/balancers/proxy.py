"""Changes the affinity agent together with the generated files of its proxy.

The proxy must have a working agent after every step. If the listener changes, the agent therefore first listens on both
addresses, then the proxy is reloaded, and only then is the old address closed."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from .affinity_agent import (
    OPTIONS,
    SERVICES,
    UNIT,
    check_new_listener,
    list_listeners,
    list_services,
    load_services,
    restart_agent,
)
from .agent_options import parse_options
from .balancer import Balancer, Change
from .files import Files, digest, locate, read_file, read_files, read_json, select_changed, write_files
from .host import HostProblem, Json, get_package_version, is_active, is_enabled, run, succeeds, wait_until
from .proxy_binding import SYSCTL_FILE, format_sysctls, list_binding_warnings
from .proxy_files import generate_files, select_paths
from .proxy_probes import check_probes, is_local, list_probes, parse_probe_url, send_probe
from .proxy_process import list_nginx_workers, reload_proxy, validate
from .sockets import accepts_connections

OLD_WORKERS_WAIT_S: Final = 10.0
"""How long nginx's previous workers may use the old listener. With a WebSocket they would never exit."""


class ManagedProxy(Balancer):
    name = "proxy"
    unit = UNIT
    services_path = SERVICES
    sysctl_path = SYSCTL_FILE

    def prepare(self, request: Json) -> Change:
        old = read_json(self.record_path)
        settings = request.get("settings") or old["settings"]
        proxy = settings["proxy"]
        services = request.get("services", read_file(SERVICES) or "")
        options = request.get("options", read_file(OPTIONS))
        # nginx's internal listeners move only between sockets and ports, because requests in progress find them closed.
        listener = list_listeners(options)[0]
        relay = "" if "/" in listener else old.get("relay") or listener
        package = get_package_version()
        record = {"settings": settings, "relay": relay, "package": package, "input": digest(f"{services}\0{options}")}
        files, warnings = _update_files(old, record, services, options, may_write=bool(request.get("may_write")))
        restarts = options != read_file(OPTIONS) or old.get("package", package) != package or not is_active(UNIT)
        reloads = bool(select_changed(files)) or not old or not is_active(proxy) or self.is_interrupted
        listeners = (probe.address for probe in list_probes(settings, files) if probe.kind != "url")
        sysctls: Files = {SYSCTL_FILE: format_sysctls(listeners)}
        if not is_enabled(proxy):
            warnings.append(f"{proxy} will not start at the next boot: systemctl enable {proxy}")
        return Change(
            files=files | sysctls | {SERVICES: services, OPTIONS: options},
            record=record,
            units=(UNIT,),
            restarts_agent=restarts or self.is_interrupted,
            reloads=(proxy,) if reloads else (),
            interrupts=reloads and is_active(proxy),
            warnings=warnings + list_binding_warnings(sysctls),
        )

    def validate_in_place(self, change: Change, /) -> None:
        for listener in set(list_listeners(change.files[OPTIONS])) - set(list_listeners(read_file(OPTIONS))):
            check_new_listener(listener)
        for proxy in change.reloads:
            validate(proxy, _select_proxy_files(change.files))

    def list_working(self, record: Json, /) -> list[str]:
        probes = list_probes(record["settings"])
        return [probe.name for probe in probes if is_local(probe.address) and not send_probe(probe)[0]]

    def activate(self, change: Change, journal: Json, /) -> None:
        def reload() -> set[str]:
            if not change.reloads:
                return set()
            self.save_journal(journal | {"has_reloaded": True})
            return reload_proxy(*change.reloads)

        _move_to(change.files, change.restarts_agent, reload, lambda: self.verify(journal))

    def verify(self, journal: Json, /) -> list[str]:
        return check_probes(journal["record"]["settings"], journal["worked"])

    def revert(self, journal: Json, /) -> None:
        files = journal["files"]
        proxy = journal["record"]["settings"]["proxy"]
        reloads = journal.get("has_reloaded") and proxy in journal["active"]
        if reloads:
            try:
                validate(proxy, _select_proxy_files(files))
            except HostProblem as problem:
                raise HostProblem(f"the site needs the new files, so they stay: {problem}") from None
        elif journal.get("has_reloaded"):
            run("systemctl", "stop", proxy)

        def reload() -> set[str]:
            return reload_proxy(proxy) if reloads else set()

        if UNIT in journal["active"]:
            _move_to(files, files[OPTIONS] != read_file(OPTIONS) or not is_active(UNIT), reload, lambda: None)
        else:
            write_files(files)
            reload()
            run("systemctl", "stop", UNIT)


def _select_proxy_files(files: Files) -> Files:
    return {path: text for path, text in files.items() if path not in (SERVICES, OPTIONS, SYSCTL_FILE)}


def _check_settings(settings: Json) -> None:
    """Raises HostProblem if the files cannot be written, or if no request could test them."""
    paths = select_paths(settings)
    if not [parse_probe_url(url) for url in settings["probe"]] and paths.keys() & {"caddy", "lua"}:
        raise HostProblem(
            "these files have no listener of their own: set rocinante_affinity_probe to a URL of the site"
        )
    for path in paths.values():
        if not locate(path).parent.is_dir():
            raise HostProblem(f"{Path(path).parent} does not exist: install {settings['proxy']} first")


def _update_files(
    old: Json, new: Json, services: str, options: str | None, *, may_write: bool
) -> tuple[Files, list[str]]:
    """Returns the proxy's files for a new record, and warnings. Runs the generator only if its version, its input or
    its output has changed."""
    files = _select_proxy_files(read_files(old.get("files", {})))
    is_same = all(old.get(key) == new[key] for key in ("settings", "relay", "input"))
    is_same &= all(digest(text) == old["files"][path] for path, text in files.items())
    if is_same and old["package"] == new["package"]:
        return files, []
    _check_settings(new["settings"])
    list_services(services, parse_options(options))
    is_rollback = is_same and succeeds("dpkg", "--compare-versions", new["package"], "lt", old["package"])
    try:
        generated = generate_files(new["settings"], services, list_listeners(options)[0], new["relay"])
        if is_rollback and may_write:
            validate(new["settings"]["proxy"], generated)
    except HostProblem as problem:
        if not is_rollback:
            raise
        return files, [
            f"the proxy keeps the files of {old['package']}, which {new['package']} cannot replace: {problem}"
        ]
    return dict.fromkeys(files) | generated, []


def _move_to(files: Files, restarts_agent: bool, reload: Callable[[], set[str]], check: Callable[[], object]) -> None:
    """Moves the agent and the proxy to `files`. `check` runs while the old listener is still open."""
    services, options = files[SERVICES] or "", files[OPTIONS]
    listeners = list_listeners(options)
    kept = [item for item in list_listeners(read_file(OPTIONS)) if item not in listeners and accepts_connections(item)]
    removes_services = False
    if (current := read_file(SERVICES)) and current != services and is_active(UNIT):
        with suppress(HostProblem):  # the current file is invalid
            removes_services = list_services(services, []) < list_services(current, [])
    if restarts_agent:
        write_files({} if removes_services else {SERVICES: services})
        restart_agent(options, also_on=kept)
    elif not removes_services:
        load_services(services)
    write_files({path: text for path, text in files.items() if path not in (SERVICES, OPTIONS)})
    old_workers = reload()
    load_services(services)  # the agent keeps a removed service until the proxy no longer requests it
    if kept:
        check()
        wait_until(lambda: not old_workers or old_workers.isdisjoint(list_nginx_workers()), OLD_WORKERS_WAIT_S)
        restart_agent(options)
