"""A bytecode cache shared by all test hosts. This file is installed on each host as `sitecustomize`.

Ansible sends every task as a zip file of sources, which Python compiles twice, and the postinst of 0.11 compiles all
of its libraries. The cache is keyed by the Python version and the source text, so it returns the same code as the
compiler. Only Ansible modules and `compileall` use it. They run with the distribution's Python, from 3.11 on."""

# ruff: noqa: PTH105, PTH123 - importing pathlib would slow down every task

import sys

MOUNT_POINT = "/var/cache/lab-bytecode"
"""The mount point of the cache on each host."""


def install_cache(directory: str) -> None:
    """Routes the compilation of zip imports and source files through the cache in `directory`."""
    import _imp
    import marshal
    import os
    import zipimport
    from importlib.machinery import SourceFileLoader
    from types import CodeType

    def compile_cached(path: str, source: bytes, optimize: int = -1) -> CodeType:
        level = sys.flags.optimize if optimize < 0 else optimize
        entry = f"{directory}/{sys.hexversion:x}-{level}-{len(source)}-{_imp.source_hash(0, source).hex()}"
        try:
            with open(entry, "rb") as reader:
                code: CodeType = marshal.loads(reader.read())
        except (OSError, EOFError, ValueError):
            code = compile(source, path, "exec", dont_inherit=True, optimize=level)
            temp_path = f"{entry}.{os.urandom(8).hex()}"
            try:
                with open(temp_path, "wb") as writer:
                    writer.write(marshal.dumps(code))
                os.replace(temp_path, entry)
            except OSError:  # only root can write to the cache
                return code
        _imp._fix_co_filename(code, path)  # type: ignore[attr-defined]
        return code

    def source_to_code(loader: object, data: bytes, path: str, *_: object, _optimize: int = -1) -> CodeType:
        return compile_cached(path, data, _optimize)

    zipimport._compile_source = lambda path, source, *_: compile_cached(path, source)  # type: ignore[attr-defined]
    SourceFileLoader.source_to_code = source_to_code  # type: ignore[assignment]


# With pipelining, Ansible sends the module on stdin and the interpreter has no arguments.
if __name__ == "sitecustomize" and (
    len(sys.orig_argv) == 1 or any(arg == "compileall" or "/AnsiballZ_" in arg for arg in sys.orig_argv)
):
    import gc

    gc.disable()  # these processes are short, and spend most of their time on imports
    install_cache(MOUNT_POINT)
