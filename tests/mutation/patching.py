"""Injects a mutant into the modules that this process has imported, without modifying any files.

The text that a patch replaces must occur exactly once in its file. Otherwise the patch is an error, never a test
result, and the mutant must be updated."""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Mapping, Sequence
from importlib import import_module
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any, Final, NamedTuple

import rocinante

ROOT: Final = Path(rocinante.__file__).parent
_ADDRESS: Final = re.compile(r" at 0x[0-9a-f]+")


class Patch(NamedTuple):
    file: str
    """Path relative to rocinante/."""
    old: str
    new: str


class DoesNotApply(Exception):
    """A mutant's patch no longer applies, because the source code has changed."""


def patched(patches: Sequence[Patch]) -> dict[Path, str]:
    """Returns the patched source of each affected file. Raises PatchError if a patch does not apply."""
    texts: dict[Path, str] = {}
    for patch in patches:
        path = ROOT / patch.file
        if not path.exists():
            raise DoesNotApply(f"{patch.file}: no such file")
        text = texts.get(path) or path.read_text()
        if (times := text.count(patch.old)) != 1:
            raise DoesNotApply(f"{patch.file}: expected this text once, found it {times} times:\n{patch.old}")
        if patch.new == patch.old:
            raise DoesNotApply(f"{patch.file}: the patch changes nothing:\n{patch.old}")
        texts[path] = text.replace(patch.old, patch.new)
    for path, text in texts.items():
        try:
            compile(text, str(path), "exec")
        except SyntaxError as error:
            raise DoesNotApply(f"{path.name}: the patched source is not valid Python: {error}") from error
    return texts


def put_in(patches: Sequence[Patch]) -> None:
    """Replaces the functions and constants of the imported modules with their patched versions. Raises PatchError."""
    for path, text in patched(patches).items():
        module = import_module(".".join(("rocinante", *path.relative_to(ROOT).with_suffix("").parts)))
        changed = ModuleType(module.__name__)
        vars(changed).update(__file__=str(path), __package__=module.__package__)
        exec(compile(text, str(path), "exec", dont_inherit=True), vars(changed))
        _become(vars(module), vars(changed))


def _become(here: Mapping[str, Any], changed: Mapping[str, Any]) -> None:
    for name, value in changed.items():
        before = here.get(name)
        if value is before or (name.startswith("__") and not callable(value)):
            continue
        if isinstance(value, type) and isinstance(before, type):
            _become(vars(before), vars(value))
        elif (new := _function(value)) is not None and (old := _function(before)) is not None:
            old.__code__ = new.__code__
            # Keep equal defaults, because enum members of the patched module are different objects.
            if _shown(old.__defaults__, old.__kwdefaults__) != _shown(new.__defaults__, new.__kwdefaults__):
                old.__defaults__, old.__kwdefaults__ = new.__defaults__, new.__kwdefaults__
        elif _shown(value) != _shown(before):
            for module in list(sys.modules.values()):
                if getattr(module, "__dict__", {}).get(name) is before:
                    setattr(module, name, value)


def _shown(*values: object) -> str:
    return _ADDRESS.sub("", repr(values))


def _function(value: Any) -> FunctionType | None:
    """Returns the function underlying a method, property or decorated callable, or None if there is none."""
    for attribute in ("fget", "func", "__func__"):
        value = getattr(value, attribute, None) or value
    value = inspect.unwrap(value) if callable(value) else value
    return value if isinstance(value, FunctionType) else None
