"""Records why a host cannot serve its clients, in a file next to the agent's control socket.

**A host can serve while its rules are in effect and this file does not exist.** Both outlive the agent, so keepalived
can test them at any time, and a restart moves no address."""

from __future__ import annotations

import logging
from contextlib import suppress
from pathlib import Path

log = logging.getLogger(__name__)


class FaultFile:
    """Without a control socket, the fault is kept only in memory."""

    def __init__(self, control: Path | None) -> None:
        self._path = control and control.with_name(f"{control.name}.fault")
        self.fault = ""
        self.problem = ""
        """Why the file is outdated, or ""."""
        with suppress(OSError):
            if self._path is not None:
                self.fault = self._path.read_text(errors="replace").strip() or "the previous process found a fault"

    def update(self, *findings: str | None) -> None:
        """Records the first fault among the findings. None means unknown, which does not end a previous fault."""
        fault = next(filter(None, findings), self.fault if None in findings else "")
        if fault != self.fault:
            log.warning("%s", f"cannot serve clients: {fault}" if fault else "can serve clients again")
        elif not self.problem:
            return
        self.fault = fault
        self.problem = ""
        if self._path is None:
            return
        try:
            if fault:
                self._path.write_text(f"{fault}\n")
            else:
                self._path.unlink(missing_ok=True)
        except OSError as error:
            self.problem = f"cannot update {self._path}: {error.strerror}"
