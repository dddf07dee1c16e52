"""Injects a mutant into the modules that this process has imported, without modifying any files.

The text that a patch replaces must occur exactly once in its file. Otherwise the patch is an error, never a test
result, and the mutant must be updated."""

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
_ADDRESS_PATTERN: Final = re.compile(r" at 0x[0-9a-f]+")


class Patch(NamedTuple):
    file: str
    """Path relative to rocinante/."""
    old: str
    new: str


class PatchError(Exception):
    """A mutant's patch no longer applies, because the source code has changed."""


def patch_sources(patches: Sequence[Patch]) -> dict[Path, str]:
    """Returns the patched source of each affected file. Raises PatchError if a patch does not apply."""
    texts: dict[Path, str] = {}
    for patch in patches:
        path = ROOT / patch.file
        if not path.exists():
            raise PatchError(f"{patch.file}: no such file")
        text = texts.get(path) or path.read_text()
        if (count := text.count(patch.old)) != 1:
            raise PatchError(f"{patch.file}: expected this text once, found it {count} times:\n{patch.old}")
        if patch.new == patch.old:
            raise PatchError(f"{patch.file}: the patch changes nothing:\n{patch.old}")
        texts[path] = text.replace(patch.old, patch.new)
    for path, text in texts.items():
        try:
            compile(text, str(path), "exec")
        except SyntaxError as error:
            raise PatchError(f"{path.name}: the patched source is not valid Python: {error}") from error
    return texts


def inject_patches(patches: Sequence[Patch]) -> None:
    """Replaces the functions and constants of the imported modules with their patched versions. Raises PatchError."""
    for path, text in patch_sources(patches).items():
        module = import_module(".".join(("rocinante", *path.relative_to(ROOT).with_suffix("").parts)))
        changed = ModuleType(module.__name__)
        vars(changed).update(__file__=str(path), __package__=module.__package__)
        exec(compile(text, str(path), "exec", dont_inherit=True), vars(changed))
        _update_namespace(vars(module), vars(changed))


def _update_namespace(current: Mapping[str, Any], changed: Mapping[str, Any]) -> None:
    for name, value in changed.items():
        original = current.get(name)
        if value is original or (name.startswith("__") and not callable(value)):
            continue
        if isinstance(value, type) and isinstance(original, type):
            _update_namespace(vars(original), vars(value))
        elif (new := _unwrap_function(value)) is not None and (old := _unwrap_function(original)) is not None:
            old.__code__ = new.__code__
            # Keep equal defaults, because enum members of the patched module are different objects.
            if _stable_repr(old.__defaults__, old.__kwdefaults__) != _stable_repr(new.__defaults__, new.__kwdefaults__):
                old.__defaults__, old.__kwdefaults__ = new.__defaults__, new.__kwdefaults__
        elif _stable_repr(value) != _stable_repr(original):
            for module in list(sys.modules.values()):
                if getattr(module, "__dict__", {}).get(name) is original:
                    setattr(module, name, value)


def _stable_repr(*values: object) -> str:
    return _ADDRESS_PATTERN.sub("", repr(values))


def _unwrap_function(value: Any) -> FunctionType | None:
    """Returns the function underlying a method, property or decorated callable, or None if there is none."""
    for attribute in ("fget", "func", "__func__"):
        value = getattr(value, attribute, None) or value
    value = inspect.unwrap(value) if callable(value) else value
    return value if isinstance(value, FunctionType) else None
