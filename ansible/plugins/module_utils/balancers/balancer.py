"""What procedure.py needs from each kind of balancer."""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import ClassVar, NamedTuple

from .files import Files, locate, write_files
from .forwarding import ForwardingFilter
from .host import Json


class Change(NamedTuple):
    files: Files
    """All files in their new state, including those that stay the same."""
    record: Json
    """What later runs need to know about this change."""
    units: tuple[str, ...]
    """The units that must start at boot."""
    restarts_agent: bool
    reloads: tuple[str, ...] = ()
    """The other units that must be started, reloaded or stopped."""
    interrupts: bool = False
    """Whether one of those reloads calls for the operator's tasks, as a restart of the agent does."""
    warnings: Sequence[str] = ()


class Balancer(ABC):
    """All methods raise HostProblem.

    A journal has the previous `files` and `sysctls`, the units that were `active` and `enabled`, the names of the tests
    that `worked`, and the new `record`."""

    name: ClassVar[str]
    unit: ClassVar[str]
    services_path: ClassVar[str]
    sysctl_path: ClassVar[str]
    modules: ClassVar[tuple[str, ...]] = ()
    is_kernel_balancer: ClassVar[bool] = False
    needs_operator: ClassVar[bool] = False
    """Whether the agent may stay unready until the operator has completed the change, which must then remain."""

    @property
    def record_path(self) -> str:
        return f"/etc/rocinante/{self.name}.json"

    @property
    def journal_path(self) -> str:
        return f"/etc/rocinante/{self.name}.previous.json"

    @property
    def filter(self) -> ForwardingFilter:
        return ForwardingFilter(self.name, self.sysctl_path)

    @property
    def is_interrupted(self) -> bool:
        return locate(self.journal_path).exists()

    def save_journal(self, journal: Json) -> None:
        write_files({self.journal_path: json.dumps(journal)}, is_private=True)

    @abstractmethod
    def prepare(self, request: Json) -> Change:
        """Generates and validates the files, and changes nothing."""

    def validate_in_place(self, _change: Change, /) -> None:  # noqa: B027
        """Runs the validations that a dry run must leave out."""

    @abstractmethod
    def list_working(self, record: Json, /) -> list[str]:
        """Returns the names of the tests that pass now."""

    @abstractmethod
    def activate(self, change: Change, journal: Json, /) -> None: ...

    @abstractmethod
    def verify(self, journal: Json, /) -> list[str]:
        """Fails unless the host serves at least what it did before the change. Returns warnings."""

    @abstractmethod
    def revert(self, journal: Json, /) -> None:
        """Activates the journal's files, and stops the units that were not active."""
