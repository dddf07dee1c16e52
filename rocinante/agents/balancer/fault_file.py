"""Records why a host cannot serve its clients, in files next to the agent's control socket.

**A host can serve while its rules are in effect and the file does not exist.** Both outlive the agent, so keepalived
can test them at any time, and a restart moves no address.

A VRRP instance has one address family. `control.fault` is for IPv4, and `control.fault6` for IPv6. On a host that
serves only one family, both are for that one."""

from pathlib import Path
from typing import Final

from rocinante.agents.balancer.serving import AFTER_BOOT, Serving, ServingState

_SUFFIXES: Final = {4: "fault", 6: "fault6"}


class FaultFile:
    """Stores the faults of a decision for keepalived. An agent without a control socket has no files."""

    def __init__(self, control: Path | None) -> None:
        self._paths = {key: control.with_name(f"{control.name}.{name}") for key, name in _SUFFIXES.items() if control}
        self._written: dict[int, str] | None = None
        """The text of each file that exists, or None if that is not known."""
        self.problem = ""
        """Why a file is outdated, or why it exists although the host serves the other family, or ""."""

    def load(self) -> Serving:
        """Returns what the files show of the previous process' decision."""
        return Serving.combine({key: _read_fault(path) for key, path in self._paths.items()} or {4: AFTER_BOOT})

    def update(self, serving: Serving) -> None:
        texts = {key: f"{item.reason}\n" for key in self._paths if (item := serving.select(key)).state.is_fault}
        texts = texts or (dict.fromkeys(self._paths, f"{serving.handover}\n") if serving.handover else {})
        self.problem = serving.family_fault
        if texts == self._written:
            return
        self._written = texts
        for version, path in self._paths.items():
            try:
                if version in texts:
                    path.write_text(texts[version])
                else:
                    path.unlink(missing_ok=True)
            except OSError as error:
                self._written = None
                self.problem = f"cannot update {path}: {error.strerror}"


def _read_fault(path: Path) -> Serving:
    try:
        reason = path.read_text(errors="replace").strip()
    except OSError:
        return AFTER_BOOT
    return Serving(ServingState.PREVIOUS_FAULT, reason or "the previous process found a fault")
