"""A base class for immutable dataclasses that every command imports, such as the sections of the configuration.

`@dataclass(frozen=True)` writes and compiles six methods for each class, which costs a short command more than parsing
its YAML file. Records share one implementation of these methods instead. It is slower per call, so a class with many
instances remains an ordinary dataclass."""

from dataclasses import MISSING, Field, FrozenInstanceError, dataclass, field, fields
from typing import Any, ClassVar, dataclass_transform


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
class FrozenRecord:
    """Makes each subclass a dataclass that behaves like one with `frozen=True`. Of the arguments of `field`, only
    `default` and `metadata` are supported."""

    __dataclass_fields__: ClassVar[dict[str, Field[Any]]]

    def __init_subclass__(cls) -> None:
        dataclass(init=False, repr=False, eq=False)(cls)

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        defaults = {item.name: item.default for item in fields(self)}
        class_name = type(self).__name__
        if len(args) > len(defaults):
            raise TypeError(f"{class_name} takes at most {len(defaults)} arguments, got {len(args)}")
        positional = dict(zip(defaults, args, strict=False))
        if unexpected := [name for name in kwargs if name in positional or name not in defaults]:
            raise TypeError(f"{class_name} got unknown or repeated arguments: {', '.join(unexpected)}")
        values = defaults | positional | kwargs
        if missing := [name for name, value in values.items() if value is MISSING]:
            raise TypeError(f"{class_name} requires the arguments: {', '.join(missing)}")
        vars(self).update(values)

    def __setattr__(self, name: str, _value: object) -> None:
        raise FrozenInstanceError(f"cannot assign to field {name!r}")

    def __delattr__(self, name: str) -> None:
        raise FrozenInstanceError(f"cannot delete field {name!r}")

    def __eq__(self, other: object) -> bool:
        return vars(self) == vars(other) if type(other) is type(self) else NotImplemented

    def __hash__(self) -> int:
        return hash(tuple(vars(self).values()))

    def __repr__(self) -> str:
        arguments = ", ".join(f"{name}={value!r}" for name, value in vars(self).items())
        return f"{type(self).__qualname__}({arguments})"
