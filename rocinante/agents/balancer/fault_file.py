"""Records why a host cannot serve its clients, in a file next to the agent's control socket.

**A host can serve while its rules are in effect and this file does not exist.** Both outlive the agent, so keepalived
can test them at any time, and a restart moves no address."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from rocinante.agents.balancer.serving import AFTER_BOOT, Serving, ServingState


class FaultFile:
    """Stores the fault of a decision for keepalived. An agent without a control socket has no file."""

    def __init__(self, control: Path | None) -> None:
        self._path = control and control.with_name(f"{control.name}.fault")
        self._written: list[str] | None = None
        """The lines of the file, or None if they are not known."""
        self.problem = ""
        """Why the file is outdated, or ""."""

    def load(self) -> Serving:
        """Returns what the file shows of the previous process' decision."""
        with suppress(OSError):
            if self._path is not None:
                reason = self._path.read_text(errors="replace").strip() or "the previous process found a fault"
                return Serving(ServingState.PREVIOUS_FAULT, reason)
        return AFTER_BOOT

    def update(self, serving: Serving) -> None:
        lines = [f"{serving.reason}\n"] if serving.state.is_fault else []
        if self._path is None or lines == self._written:
            return
        try:
            if serving.state.is_fault:
                self._path.write_text("".join(lines))
            else:
                self._path.unlink(missing_ok=True)
        except OSError as error:
            self._written = None
            self.problem = f"cannot update {self._path}: {error.strerror}"
        else:
            self._written = lines
            self.problem = ""
