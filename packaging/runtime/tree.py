"""Assembles /opt/rocinante:

    bin/python3       conda-forge's interpreter (conda.lock)
    lib/*.so.*        its libraries, such as OpenSSL, and LevelDB
    lib/python3.X     the standard library, and a .pth file for lib/python3
    lib/python3       Rocinante and its Python dependencies (requirements.lock)
    licenses          the license texts of the conda packages
    ssl               OpenSSL's directory, which refers to the host's CA store

Only OpenSSL's directory is found by an absolute path, so the tree also runs where a package was merely extracted.
lib/python3 has no version in its name, so that the processes of another release still find their data files, such as
the web UI, after the package was replaced."""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Final

from runtime import conda, linkage

ROOT: Final = Path(__file__).resolve().parents[2]
PREFIX: Final = Path("opt/rocinante")
INTERPRETER: Final = PREFIX / "bin" / "python3"
LIBRARIES: Final = PREFIX / "lib" / "python3"
STDLIB: Final = Path("lib", f"python{conda.PYTHON}")
MACHINE: Final = "x86_64"
"""The architecture of the builds in conda.lock."""
WHEEL_PLATFORM: Final = f"{MACHINE}-manylinux_2_28"
BUILD_ONLY: Final = ("cython", "setuptools", "wheel", "packaging")
"""Packages in requirements.lock that are needed only at build time."""
SDISTS: Final = ("plyvel", "sdnotify")
"""Packages in requirements.lock that have no wheel."""
OMITTED_STDLIB: Final = (
    *("__pycache__", "site-packages", "config-*", "*.orig", "_sysconfigdata_*_conda_*", "ensurepip", "venv"),
    *("test", "_test*", "_ctypes_test.*", "_xxtestfuzz.*", "xx*"),
    *("idlelib", "tkinter", "_tkinter.*", "turtle*", "curses", "_curses*", "readline.*", "sqlite3", "_sqlite3.*"),
)
"""Files for building and installing, tests, and the modules that need Tk, ncurses or SQLite."""
INSTALLER_FILES: Final = ("RECORD", "REQUESTED", "INSTALLER", "direct_url.json", "uv_cache.json", "uv_build.json")
SELF_TEST: Final = """
import plyvel, ssl, rocinante.kubernetes, rocinante.server.daemon.main
from importlib.machinery import ExtensionFileLoader
from rocinante.compiled import COMPILED_MODULES
for name in COMPILED_MODULES:
    if not isinstance(__import__(name, fromlist=["_"]).__loader__, ExtensionFileLoader):
        raise SystemExit(f"the wheel has not compiled {name} for the bundled Python")
"""


def build_runtime(root: Path, wheel: Path) -> None:
    """Creates opt/rocinante under `root`, with this wheel of Rocinante. Exits if a step fails."""
    if (machine := os.uname().machine) != MACHINE:
        raise SystemExit(f"the bundled Python is pinned for {MACHINE}, not for {machine}; use the wheel instead")
    prefix = root / PREFIX
    with tempfile.TemporaryDirectory(prefix="rocinante-runtime-") as directory:
        work = Path(directory)
        environment, licenses = conda.install(conda.read_pins(), work, "/" / PREFIX)
        _copy_interpreter(environment, prefix)
        for name, texts in licenses.items():
            shutil.copytree(texts, prefix / "licenses" / name)
        _install_dependencies(environment, root / LIBRARIES, work)
    shutil.unpack_archive(wheel, root / LIBRARIES, "zip")
    _prune_libraries(root / LIBRARIES)
    if problems := list(linkage.find_problems(prefix)):
        raise SystemExit("\n".join(problems))
    compile_bytecode(root, prefix / "lib")
    _run(root / INTERPRETER, "-I", "-B", "-c", SELF_TEST)
    for path in (prefix, *prefix.rglob("*")):
        if not path.is_symlink():
            path.chmod(0o755 if path.is_dir() or path == root / INTERPRETER else 0o644)


def compile_bytecode(root: Path, directory: Path) -> None:
    """Compiles the modules of a directory, because the services cannot write to it and would compile at each start.

    The bytecode is not checked against the source, so it does not depend on timestamps. One process with a fixed hash
    seed makes it reproducible."""
    options = ["-q", "-f", "--invalidation-mode", "unchecked-hash", "-s", str(root), "-p", "/"]
    _run(root / INTERPRETER, "-B", "-P", "-s", "-m", "compileall", *options, directory, PYTHONHASHSEED="0")


def _copy_interpreter(environment: Path, prefix: Path) -> None:
    shutil.copytree(environment / STDLIB, prefix / STDLIB, ignore=shutil.ignore_patterns(*OMITTED_STDLIB))
    (prefix / STDLIB / "site-packages").mkdir()
    (prefix / STDLIB / "site-packages" / "rocinante.pth").write_text(f"../../{LIBRARIES.name}\n")
    (prefix / "bin").mkdir()
    shutil.copy(environment / "bin" / "python3", prefix / "bin")
    for library in (environment / "lib").glob("lib*.so.*"):
        shutil.copy(library, prefix / "lib", follow_symlinks=False)
    _run("strip", "--strip-unneeded", *filter(linkage.is_binary, prefix.rglob("*")))
    # The host's openssl.cnf is not linked, because it may load providers that were built for the host's OpenSSL.
    (prefix / "ssl").mkdir()
    (prefix / "ssl" / "certs").symlink_to("/etc/ssl/certs")
    (prefix / "ssl" / "cert.pem").symlink_to("/etc/ssl/certs/ca-certificates.crt")


def _install_dependencies(environment: Path, target: Path, work: Path) -> None:
    """Installs the packages of requirements.lock. Those without a wheel are built by the bundled interpreter."""
    uv = _run(ROOT / "packaging" / "uv.sh").strip()

    def install(is_selected: Callable[[str], bool], *options: str | Path, **variables: str) -> None:
        requirements = work / "requirements.txt"
        requirements.write_text(select_requirements((ROOT / "requirements.lock").read_text(), is_selected))
        command = [uv, "pip", "install", "--quiet", "--python", str(environment / "bin" / "python3")]
        command += ["--link-mode", "copy", "--require-hashes", "--no-deps", "--requirement", str(requirements)]
        _run(*command, *options, **variables)

    wheels_only = ("--only-binary", ":all:", "--python-platform", WHEEL_PLATFORM)
    install(lambda name: name in BUILD_ONLY, *wheels_only)
    install(lambda name: name not in BUILD_ONLY + SDISTS, *wheels_only, "--target", target)
    # uv's cache may have a plyvel that was linked with the host's LevelDB.
    from_source = ("--no-binary", ":all:", "--no-build-isolation", "--no-cache")
    install(lambda name: name in SDISTS, *from_source, "--target", target, **_compiler_variables(environment))


def _compiler_variables(environment: Path) -> dict[str, str]:
    """Returns the variables that link plyvel with the bundled LevelDB, and keep the build's paths out of it."""
    compiler = os.environ.get("CXX", "g++")
    flags = f"-O2 -g0 -DNDEBUG -fno-strict-overflow -fstack-protector-strong -I{environment}/include"
    linker = f"{compiler} -shared -s -L{environment}/lib -Wl,-z,relro,-z,now,-rpath,$ORIGIN/../.."
    # From GCC 13 on, <iostream> refers to this symbol, which nothing calls and which Debian 12's libstdc++ lacks.
    linker += " -Wl,--defsym,_ZSt21ios_base_library_initv=0"
    return {
        **dict.fromkeys(("CC", "CXX"), compiler),
        **dict.fromkeys(("CFLAGS", "CXXFLAGS"), flags),
        **dict.fromkeys(("LDSHARED", "LDCXXSHARED"), linker),
        **dict.fromkeys(("CPPFLAGS", "LDFLAGS"), ""),
    }


def select_requirements(lock: str, is_selected: Callable[[str], bool]) -> str:
    """Returns the entries of a lock file whose package names are selected."""
    lines = []
    keep = False
    for line in lock.splitlines(keepends=True):
        if line[0] not in " #\n":
            keep = is_selected(line.partition("=")[0].strip())
        if keep:
            lines.append(line)
    return "".join(lines)


def _prune_libraries(libraries: Path) -> None:
    """Removes the dependencies' commands and test suites, and the installer's records, which name build paths."""
    for directory in (libraries / "bin", *libraries.rglob("tests")):
        if directory.exists():
            shutil.rmtree(directory)
    for pattern in (".lock", *(f"*.dist-info/{name}" for name in INSTALLER_FILES)):
        for path in libraries.glob(pattern):
            path.unlink()


def _run(*command: str | Path, **variables: str) -> str:
    """Runs a command without the caller's Python settings and returns its output. Exits if it fails."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    result = subprocess.run(command, env=inherited | variables, capture_output=True, text=True, check=False)
    if result.returncode:
        raise SystemExit(f"command failed: {' '.join(map(str, command))}\n{result.stdout}{result.stderr}")
    return result.stdout
