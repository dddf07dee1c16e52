"""Builds the packages that scenarios install: the current one, the previous release, and three later ones.

The next package is the current one, repacked with a higher version. The bad package also has an extra line
that aborts node startup. Everything else in it works, as with a real bug. The raised package supports a newer cluster
version than the current one, so that an upgrade to it can be held, even if this release adds none. The package of
the previous release is built from the git history with that release's build script."""

import fcntl
import re
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, Literal

from tests.e2e.hosts.names import STATE_DIR, LabError, run_command

ROOT: Final = Path(__file__).resolve().parents[3]
PACKAGE_DIR: Final = STATE_DIR.parent / "rocinante-lab-packages"
"""The directory where scenarios look for the packages (see
ansible/extensions/molecule/inventory/group_vars/all.yml)."""
BUILD_TIMEOUT_S: Final = 600.0
_PYTHON_PACKAGE_DIR: Final = Path("opt/rocinante/lib/python3/rocinante")


def build_from_newest(dist: Path) -> Path:
    """Builds the scenario packages from the newest package in `dist`, and returns their directory.

    If `dist` has no package, the last ones built are reused. Raises LabError if there are none."""
    source_package = max(dist.glob("rocinante_*.deb"), key=lambda path: path.stat().st_mtime, default=None)
    if source_package is not None:
        use_package(source_package)
    elif not (PACKAGE_DIR / "rocinante_now.deb").exists():
        raise LabError(f"no package found in {dist}: run `make package` first")
    return PACKAGE_DIR


def use_package(source_package: Path) -> None:
    """Copies a package to rocinante_now.deb, unless that is newer."""
    current = PACKAGE_DIR / "rocinante_now.deb"
    with _locked():
        if _is_outdated(current, source_package):
            shutil.copy(source_package, current)


def build_previous() -> None:
    """Links rocinante_previous.deb to the package of the latest release, building it if necessary. Raises LabError."""
    from tests.compatibility.released import COMMITS  # imports pytest, which the other commands do not need

    version, commit = list(COMMITS.items())[-1]
    cached = PACKAGE_DIR / f"release-{commit}.deb"
    with _locked():
        if not cached.exists():
            _build_release(version, commit, cached)
        link = PACKAGE_DIR / "rocinante_previous.deb"
        if link.resolve() != cached.resolve():
            link.unlink(missing_ok=True)
            link.symlink_to(cached.name)


def extract_collection(directory: Path) -> None:
    """Writes the latest release's ansible/ to a directory."""
    from tests.compatibility.released import COMMITS

    with tempfile.NamedTemporaryFile() as archive:
        run_command("git", "-C", ROOT, "archive", f"--output={archive.name}", list(COMMITS.values())[-1], "ansible")
        run_command("tar", "-C", directory, "-xf", archive.name)


def _build_release(version: str, commit: str, path: Path) -> None:
    for stale in PACKAGE_DIR.glob("building-*"):  # left by an interrupted build
        shutil.rmtree(stale)
    with tempfile.TemporaryDirectory(prefix="building-", dir=PACKAGE_DIR) as scratch:
        source = Path(scratch, "source")
        try:
            run_command("git", "clone", "--quiet", "--shared", "--no-checkout", ROOT, source)
            run_command("git", "-C", source, "checkout", "--quiet", "--detach", commit)
        except LabError as error:
            raise LabError(f"release {version} is not in the git history (is this a shallow clone?): {error}") from None
        for tools in (".venv", ".deps"):
            if (ROOT / tools).exists():
                (source / tools).symlink_to(ROOT / tools)
        run_command(sys.executable, source / "packaging/deb/build.py", "--out", scratch, timeout_s=BUILD_TIMEOUT_S)
        next(Path(scratch).glob("*.deb")).rename(path)


def build_later(name: Literal["bad", "next", "raised"]) -> None:
    """Builds rocinante_NAME.deb from rocinante_now.deb, unless it is newer."""
    from tests.support.node_versions import raise_cluster_version

    current = PACKAGE_DIR / "rocinante_now.deb"
    later = PACKAGE_DIR / f"rocinante_{name}.deb"
    with _locked(), tempfile.TemporaryDirectory(prefix="rocinante-packages-") as scratch:
        if not _is_outdated(later, current):
            return
        tree = Path(scratch, "tree")
        run_command("dpkg-deb", "--raw-extract", current, tree, timeout_s=BUILD_TIMEOUT_S)
        control = tree / "DEBIAN" / "control"
        if name != "raised":
            control.write_text(re.sub(r"(?m)^Version: .*", rf"\g<0>+{name}", control.read_text()))
        else:
            raise_cluster_version(tree / _PYTHON_PACKAGE_DIR)
        (tree / "DEBIAN" / "md5sums").unlink()
        if name == "bad":
            command = tree / _PYTHON_PACKAGE_DIR / "cli" / "node.py"
            text = command.read_text()
            offset = text.index("    raise SystemExit(run(config")
            command.write_text(text[:offset] + '    raise SystemExit("this package cannot start")\n' + text[offset:])
        if name != "next":
            _recompile(tree)
        _build_deb(tree, later)


def _recompile(tree: Path) -> None:
    """Updates the bytecode of an extracted package, which Python does not check against the source."""
    options = ["-q", "-f", "--invalidation-mode", "unchecked-hash", "-s", tree, "-p", "/", tree / _PYTHON_PACKAGE_DIR]
    run_command(tree / "opt/rocinante/bin/python3", "-I", "-m", "compileall", *options, timeout_s=BUILD_TIMEOUT_S)


@contextmanager
def _locked() -> Iterator[None]:
    """Excludes concurrent scenarios from the package directory."""
    PACKAGE_DIR.mkdir(parents=True, exist_ok=True)
    with (PACKAGE_DIR / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _is_outdated(path: Path, source: Path) -> bool:
    return not path.exists() or path.stat().st_mtime < source.stat().st_mtime


def _build_deb(tree: Path, path: Path) -> None:
    scratch = path.with_suffix(".part")
    run_command("dpkg-deb", "--root-owner-group", "-Zzstd", "-z1", "--build", tree, scratch, timeout_s=BUILD_TIMEOUT_S)
    scratch.rename(path)
