"""Spares a short command from compiling the regular expressions of PyYAML that it never uses.

PyYAML compiles all of them during its import. The slowest one belongs to its own parser, which libyaml replaces here,
and takes longer than reading the cluster YAML. PyYAML has no way to import only a part of it."""

import re
import sys
from typing import Any, Final

_compile_now: Final = re.compile


class _DeferredPattern:
    """Stands for a `re.Pattern`, and compiles it when one of its attributes is first used."""

    def __init__(self, pattern: Any, flags: int) -> None:
        self._arguments = pattern, flags

    def __getattr__(self, name: str) -> Any:
        value = getattr(_compile_now(*self._arguments), name)
        setattr(self, name, value)
        return value


def _compile(pattern: Any, flags: int = 0) -> Any:
    # Other callers may need a real pattern, or expect an invalid one to fail here. PyYAML only calls its methods.
    caller = sys._getframe(1).f_globals.get("__name__", "")
    return _DeferredPattern(pattern, flags) if caller.startswith("yaml.") else _compile_now(pattern, flags)


def defer_yaml_patterns() -> None:
    """Replaces `re.compile` for the rest of the process. Must be called before PyYAML is imported."""
    re.compile = _compile
