# The part of the `cython` module that the compiled modules use. To mypy, every C integer is an int.
import builtins
from collections.abc import Callable
from typing import Any, TypeAlias, TypeVar

_T = TypeVar("_T")
uchar: TypeAlias = builtins.int
ushort: TypeAlias = builtins.int
int: TypeAlias = builtins.int  # noqa: A001
uint: TypeAlias = builtins.int
longlong: TypeAlias = builtins.int
ulonglong: TypeAlias = builtins.int
Py_ssize_t: TypeAlias = builtins.int
bint: TypeAlias = builtins.int
void: TypeAlias = None
compiled: bool
const: Any

class _Section:
    def __call__(self, function: _T) -> _T: ...
    def __enter__(self) -> None: ...
    def __exit__(self, *error: object) -> None: ...

ccall: _Section
cclass: _Section
cfunc: _Section
final: _Section
gil: _Section
inline: _Section
nogil: _Section

def boundscheck(is_on: bool) -> Callable[[_T], _T]: ...
def exceptval(value: builtins.int = ..., *, check: bool) -> Callable[[_T], _T]: ...
def cast(kind: Any, value: builtins.int) -> builtins.int: ...
def declare(kind: Any, value: _T) -> _T: ...
