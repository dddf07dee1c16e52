"""`make package`: reproducibly builds the Debian package dist/rocinante_VERSION_ARCH.deb.

One package serves the Python versions of all supported distributions (`PYTHONS`). It bundles its dependencies under
/opt/rocinante, laid out as a virtual environment that uses the distribution's interpreter:

    bin/python3 -> /usr/bin/python3   with pyvenv.cfg, makes python3 load libraries only from here
    lib/pythonX.Y/site-packages       modules compiled for that version, and a .pth file for lib/python3
    lib/python3                       shared by all versions: pure Python dependencies and Rocinante itself,
                                      whose compiled modules support Python 3.11 and later

plyvel has no wheel for Python 3.13, so that version's site-packages links to the distribution's python3-plyvel.

The same commit produces the same bytes on any build host, apart from the output of its C compiler. Wheels are
pinned by hash in requirements.lock and target glibc 2.28, timestamps are those of the commit (SOURCE_DATE_EPOCH), files
are owned by root, and bytecode is compiled at install time.

`--version` overrides the version of the package and of `rocinante version`, for upgrade tests."""

import argparse
import gzip
import hashlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator
from email.utils import formatdate
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
HERE: Final = Path(__file__).resolve().parent
PYTHONS: Final = ("3.11", "3.12", "3.13")
"""The Python versions of Debian 12, Ubuntu 24.04 and Debian 13. The package's python3 dependency is derived from
them."""
SYSTEM_PLYVEL_PYTHONS: Final = ("3.13",)
"""The newest versions in `PYTHONS`, for which plyvel has no wheel."""
SYSTEM_PLYVEL: Final = "/usr/lib/python3/dist-packages/plyvel"
ARCHITECTURES: Final = {"x86_64": "amd64"}
"""Supported architectures and their Debian names. plyvel has no wheels for others, so a package for them would have to
be compiled on each distribution."""
PLATFORM: Final = "manylinux_2_28"
SOURCES: Final = ("LICENSE", "MANIFEST.in", "README.md", "pyproject.toml", "setup.py", "requirements.lock")
PROGRAM_DIRECTORIES: Final = ("DEBIAN", "bin", "system-generators")
SOURCE_TREES: Final = ("rocinante", "www", "proto", "docs", "packaging", "systemd")
BUILD_ONLY: Final = ("cython", "setuptools", "wheel", "packaging")
"""Packages in requirements.lock that are needed only at build time. A compiled module does not import `cython`."""
SDISTS: Final = ("sdnotify",)
"""Pure Python packages that have no wheel. They are built with the setuptools in .venv."""
COMPLETIONS: Final = {
    "bash": "usr/share/bash-completion/completions/rocinante",
    "zsh": "usr/share/zsh/vendor-completions/_rocinante",
    "fish": "usr/share/fish/vendor_completions.d/rocinante.fish",
}
PREFIX: Final = Path("opt/rocinante")
SHARED: Final = PREFIX / "lib" / "python3"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--out", type=Path, default=ROOT / "dist", help="output directory for the package")
    parser.add_argument("--version", help="override the version in the source tree")
    options = parser.parse_args()
    machine = os.uname().machine
    if machine not in ARCHITECTURES:
        print(
            f"cannot build a package for {machine} (supported: {', '.join(ARCHITECTURES)}); use the wheel instead",
            file=sys.stderr,
        )
        return 1
    with tempfile.TemporaryDirectory(prefix="rocinante-deb-") as directory:
        package = PackageBuilder(Path(directory), machine, options.version).run(options.out.resolve())
    print(f"{package} ({package.stat().st_size / 1e6:.0f} MB)")
    return 0


class PackageBuilder:
    """Builds one Debian package in a private working directory."""

    def __init__(self, work: Path, machine: str, version: str | None) -> None:
        self.machine = machine
        self.source = work / "source"
        self.tree = work / "tree"
        self.work = work
        self.epoch = int(os.environ.get("SOURCE_DATE_EPOCH") or run_git("log", "-1", "--format=%ct"))
        copy_sources(self.source)
        self.version = self._set_version(version)

    def _set_version(self, override: str | None) -> str:
        path = self.source / "rocinante" / "version.py"
        text = path.read_text()
        current = text.partition('__version__: Final = "')[2].partition('"')[0]
        if override:
            path.write_text(text.replace(f'"{current}"', f'"{override}"', 1))
        return override or current

    @property
    def debian_version(self) -> str:
        return debian_version(self.version, self.epoch)

    def run(self, out: Path) -> Path:
        for version in PYTHONS:
            self._install_libraries(version)
        self._deduplicate_packages()
        self._install_rocinante()
        self._create_venv()
        self._install_files()
        self._install_manual()
        self._write_control_files()
        self._normalize_metadata()
        out.mkdir(parents=True, exist_ok=True)
        package = out / f"rocinante_{self.version}_{ARCHITECTURES[self.machine]}.deb"
        # Use zstd because xz takes a minute for 10% less size. Use one thread because the thread count affects the
        # output bytes.
        dpkg_command = ["dpkg-deb", "--root-owner-group", "-Zzstd", "-z6", "--threads-max=1", "--build"]
        self._run_command(*dpkg_command, str(self.tree), str(package))
        return package

    def _run_command(self, *command: str) -> None:
        """Runs a build command in a reproducible environment and exits if it fails."""
        environment = {
            **os.environ,
            "SOURCE_DATE_EPOCH": str(self.epoch), "PYTHONHASHSEED": "0", "PYTHONDONTWRITEBYTECODE": "1",
            "LC_ALL": "C.UTF-8", "PYTHONPATH": str(self.source), "NO_COLOR": "1", "COLUMNS": "80", "TZ": "UTC",
        }  # fmt: skip
        result = subprocess.run(
            command, cwd=self.source, env=environment, capture_output=True, text=True, check=False, umask=0o022
        )
        if result.returncode:
            raise SystemExit(f"command failed: {' '.join(command)}\n{result.stdout}{result.stderr}")

    def _site_packages_dir(self, version: str) -> Path:
        return self.tree / PREFIX / "lib" / f"python{version}" / "site-packages"

    def _install_libraries(self, version: str) -> None:
        target = self._site_packages_dir(version)
        self._run_command(*install_command(self.source / "requirements.lock", version, target))
        prune_site_packages(target)
        if version in SYSTEM_PLYVEL_PYTHONS:
            (target / "plyvel").symlink_to(SYSTEM_PLYVEL)

    def _deduplicate_packages(self) -> None:
        """Moves pure Python packages that all Python versions have in common to the shared directory, and removes
        installer metadata that would be incorrect afterward."""
        shared = self.tree / SHARED
        shared.mkdir(parents=True)
        site_dirs = [self._site_packages_dir(version) for version in PYTHONS]
        for info in sorted(site_dirs[0].glob("*.dist-info")):
            in_all_versions = all((site_dir / info.name).is_dir() for site_dir in site_dirs)
            if in_all_versions and "Root-Is-Purelib: true" in (info / "WHEEL").read_text():
                names = list_top_level_names(info)
                for site_dir in site_dirs:
                    for name in names:
                        if site_dir is site_dirs[0] and not (shared / name).exists():
                            (site_dir / name).rename(shared / name)
                        else:
                            remove_path(site_dir / name)
        for site_dir in site_dirs:
            (site_dir / "rocinante.pth").write_text(f"/{SHARED}\n")
        for info in (self.tree / PREFIX).rglob("*.dist-info"):
            for name in ("RECORD", "REQUESTED", "INSTALLER", "direct_url.json", "uv_cache.json", "uv_build.json"):
                remove_path(info / name)

    def _install_rocinante(self) -> None:
        wheels = self.work / "wheel"
        pip = [sys.executable, "-m", "pip", "--disable-pip-version-check", "wheel", "--no-index", "--no-deps"]
        build = [*pip, "--no-build-isolation", "--wheel-dir", str(wheels), str(self.source)]
        self._run_command(*build)
        (wheel,) = wheels.glob("*.whl")
        if "-abi3-" not in wheel.name:
            raise SystemExit("the package must be compiled: apt-get install gcc python3-dev")
        shutil.unpack_archive(wheel, self.tree / SHARED, "zip")
        (info,) = (self.tree / SHARED).glob("rocinante-*.dist-info")
        remove_path(info / "RECORD")

    def _create_venv(self) -> None:
        """Creates the virtual environment's interpreter link and the `rocinante` launcher script."""
        prefix = self.tree / PREFIX
        (prefix / "bin").mkdir()
        (prefix / "bin" / "python3").symlink_to("/usr/bin/python3")
        (prefix / "pyvenv.cfg").write_text("home = /usr/bin\ninclude-system-site-packages = false\n")
        command = self._add_file("usr/bin/rocinante", mode=0o755)
        # -I (isolated mode) keeps the working directory, environment variables and user packages from affecting what
        # runs.
        command.write_text(f"#!/{PREFIX}/bin/python3 -I\nfrom rocinante.cli.main import main\n\nmain()\n")

    def _add_file(self, relative_path: str, source: Path | None = None, mode: int = 0o644) -> Path:
        path = self.tree / relative_path
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(source.read_bytes() if source else b"")
        path.chmod(mode)
        return path

    def _install_files(self) -> None:
        systemd, share = self.source / "systemd", "usr/share/doc/rocinante"
        for unit in [*systemd.glob("*.service"), *systemd.glob("*.target"), *systemd.glob("*.timer")]:
            self._add_file(f"lib/systemd/system/{unit.name}", unit)
        generator = systemd / "rocinante-keepalived-generator"
        self._add_file(f"lib/systemd/system-generators/{generator.name}", generator, mode=0o755)
        self._add_file("lib/systemd/system/nginx.service.d/rocinante.conf", systemd / "nginx-sockets.conf")
        self._add_file("usr/lib/rocinante/conntrack-sysctl.conf", systemd / "conntrack-sysctl.conf")
        self._add_file("usr/lib/sysusers.d/rocinante.conf", systemd / "rocinante.sysusers")
        self._add_file("usr/lib/tmpfiles.d/rocinante.conf", systemd / "rocinante.tmpfiles")
        for defaults in systemd.glob("*.default"):
            self._add_file(f"etc/default/{defaults.stem}", defaults)
        self._add_file("etc/needrestart/conf.d/rocinante.conf", HERE / "needrestart.conf")
        docs = self.source / "docs"
        for path in sorted(path for path in docs.rglob("*") if path.is_file()):
            self._add_file(f"{share}/{path.relative_to(docs)}", path)
        self._add_file(f"{share}/examples/rocinante.yaml", self.source / "packaging" / "rocinante.example.yaml")
        self._add_file(f"{share}/copyright", HERE / "copyright")
        for name, text in (
            ("CHANGELOG.md", (ROOT / "CHANGELOG.md").read_bytes()),
            ("changelog", self._build_changelog()),
        ):
            self._add_file(f"{share}/{name}.gz").write_bytes(gzip.compress(text, compresslevel=9, mtime=0))
        self._add_file("usr/share/lintian/overrides/rocinante", HERE / "lintian-overrides")
        web_ui_link = self.tree / "usr/share/rocinante/www"
        web_ui_link.parent.mkdir(parents=True)
        web_ui_link.symlink_to(f"/{SHARED}/rocinante/www")

    def _build_changelog(self) -> bytes:
        """Returns a changelog in Debian's format, for Debian's tools. Its only entry names this version and refers to
        CHANGELOG.md."""
        control = (HERE / "control").read_text()
        maintainer = control.partition("Maintainer: ")[2].partition("\n")[0]
        lines = (
            f"rocinante ({self.debian_version}) unstable; urgency=medium",
            "  * See /usr/share/doc/rocinante/CHANGELOG.md.gz.",
            f" -- {maintainer}  {formatdate(self.epoch)}",
        )
        return "\n\n".join(lines).encode() + b"\n"

    def _install_manual(self) -> None:
        """Generates and installs manual pages and shell completions from the help of the packaged command."""
        output_dir = self.work / "manual"
        self._run_command(sys.executable, "-P", str(self.source / "packaging" / "deb" / "manual.py"), str(output_dir))
        for path in sorted((output_dir / "man").iterdir()):
            self._add_file(f"usr/share/man/man1/{path.name}.gz").write_bytes(
                gzip.compress(path.read_bytes(), compresslevel=9, mtime=0)
            )
        for shell, relative_path in COMPLETIONS.items():
            self._add_file(relative_path, output_dir / shell)

    def _write_control_files(self) -> None:
        control = self.tree / "DEBIAN"
        control.mkdir()
        for name in ("preinst", "postinst", "prerm", "postrm"):
            if (HERE / name).exists():
                self._add_file(f"DEBIAN/{name}", HERE / name, mode=0o755)
        self._add_file("DEBIAN/triggers", HERE / "triggers")
        etc = sorted(f"/{path.relative_to(self.tree)}" for path in (self.tree / "etc").rglob("*") if path.is_file())
        self._add_file("DEBIAN/conffiles").write_text("".join(f"{path}\n" for path in etc))
        size = sum(path.lstat().st_size for path in iter_package_files(self.tree) if not path.is_symlink())
        fields = {
            "VERSION": self.debian_version,
            "ARCHITECTURE": ARCHITECTURES[self.machine],
            "SIZE": str(size // 1024),
            "PYTHON": f"python3 (>= {PYTHONS[0]}), python3 (<< {next_minor_version(PYTHONS[-1])})",
            "PLYVEL": f"python3 (<< {SYSTEM_PLYVEL_PYTHONS[0]}) | python3-plyvel (>= 1.5)",
        }
        text = (HERE / "control").read_text()
        for name, value in fields.items():
            text = text.replace(f"@{name}@", value)
        self._add_file("DEBIAN/control").write_text(text)
        sums = (
            f"{hashlib.md5(path.read_bytes(), usedforsecurity=False).hexdigest()}  {path.relative_to(self.tree)}\n"
            for path in iter_package_files(self.tree)
            if not path.is_symlink() and path.relative_to(self.tree).parts[0] != "etc"
        )
        self._add_file("DEBIAN/md5sums").write_text("".join(sums))

    def _normalize_metadata(self) -> None:
        """Normalizes file modes and timestamps. dpkg-deb sorts the files, but only clamps timestamps that are later
        than SOURCE_DATE_EPOCH."""
        for path in [self.tree, *self.tree.rglob("*")]:
            if not path.is_symlink():
                executable = path.is_dir() or (path.parent.name in PROGRAM_DIRECTORIES and path.stat().st_mode & 0o100)
                path.chmod(0o755 if executable else 0o644)
            os.utime(path, (self.epoch, self.epoch), follow_symlinks=False)


def install_command(lock: Path, version: str, target: Path) -> list[str]:
    """Returns the command that installs a lock file's packages for the given Python version, regardless of which Python
    runs this script."""
    uv = subprocess.run([ROOT / "packaging" / "uv.sh"], capture_output=True, text=True, check=True).stdout.strip()
    command = [
        uv, "pip", "install", "--quiet", "--python", sys.executable, "--python-version", version,
        "--python-platform", f"{os.uname().machine}-{PLATFORM}", "--target", str(target), "--link-mode", "copy",
        "--require-hashes", "--no-deps", "--only-binary", ":all:",
    ]  # fmt: skip
    for name in SDISTS:
        command += ["--no-binary", name, "--no-build-isolation-package", name]
    excluded = (*BUILD_ONLY, "plyvel") if version in SYSTEM_PLYVEL_PYTHONS else BUILD_ONLY
    return [*command, "--requirement", str(filter_lock_file(lock, excluded))]


def prune_site_packages(packages: Path) -> None:
    """Removes installer leftovers and the dependencies' test suites (8 MB) from a site-packages directory."""
    for path in (packages / "bin", packages / ".lock", *packages.rglob("tests")):
        remove_path(path)


def debian_version(version: str, epoch: int) -> str:
    """Converts a Python version string to a Debian version, in which `~` sorts a pre-release before its release.

    Development builds also get the commit time, because apt and Ansible replace a package only if the version
    differs."""
    converted = re.sub(r"[-.]?(?=(a|b|rc|dev)\d)", "~", version, count=1)
    if ".dev" not in version:
        return converted
    return f"{converted}.{time.strftime('%Y%m%d%H%M', time.gmtime(epoch))}"


def run_git(*arguments: str) -> str:
    result = subprocess.run(["git", "-C", str(ROOT), *arguments], capture_output=True, text=True, check=False)
    if result.returncode:
        raise SystemExit(f"`make package` must run in a git checkout: {result.stderr.strip()}")
    return result.stdout.strip()


def copy_sources(target: Path) -> None:
    """Copies the source files that git tracks or does not ignore, so that no stray files end up in the package."""
    file_list = run_git("ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", *SOURCES, *SOURCE_TREES)
    for name in sorted(filter(None, file_list.split("\0"))):
        if (ROOT / name).is_file():
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, target / name)


def filter_lock_file(lock: Path, names: Iterable[str]) -> Path:
    """Writes a copy of the lock file without the named packages and returns its path."""
    kept_lines, keep = [], True
    for line in lock.read_text().splitlines(keepends=True):
        if line[0] not in " #\n":
            keep = line.partition("=")[0].strip() not in names
        if keep:
            kept_lines.append(line)
    path = lock.with_name("requirements.package.lock")
    path.write_text("".join(kept_lines))
    return path


def list_top_level_names(info: Path) -> list[str]:
    """Returns the top-level files and directories in site-packages that belong to an installed distribution."""
    names = {line.partition("/")[0].partition(",")[0] for line in (info / "RECORD").read_text().splitlines()}
    return sorted(name for name in names if name not in ("..", "bin", "") and (info.parent / name).exists())


def next_minor_version(version: str) -> str:
    major, minor = version.split(".")
    return f"{major}.{int(minor) + 1}"


def iter_package_files(tree: Path) -> Iterator[Path]:
    """Yields the files and symlinks of the package in sorted order, excluding the control files."""
    for path in sorted(tree.rglob("*")):
        if (path.is_symlink() or path.is_file()) and path.relative_to(tree).parts[0] != "DEBIAN":
            yield path


def remove_path(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


if __name__ == "__main__":
    raise SystemExit(main())
