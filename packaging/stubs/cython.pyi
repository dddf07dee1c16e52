# The part of the `cython` module that the compiled modules use. To mypy, every C integer is an int.
import builtins
from collections.abc import Callable
from typing import Any

type uchar = builtins.int
type ushort = builtins.int
type int = builtins.int  # noqa: A001
type uint = builtins.int
type longlong = builtins.int
type ulonglong = builtins.int
type Py_ssize_t = builtins.int
type bint = builtins.int
type void = None
compiled: bool
const: Any

class _Section:
    def __call__[T](self, function: T) -> T: ...
    def __enter__(self) -> None: ...
    def __exit__(self, *error: object) -> None: ...

ccall: _Section
cclass: _Section
cfunc: _Section
final: _Section
gil: _Section
inline: _Section
nogil: _Section

def boundscheck[T](is_on: bool) -> Callable[[T], T]: ...
def exceptval[T](value: builtins.int = ..., *, check: bool) -> Callable[[T], T]: ...
def cast(kind: Any, value: builtins.int) -> builtins.int: ...
def declare[T](kind: Any, value: T) -> T: ...
