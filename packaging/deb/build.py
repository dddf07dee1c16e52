"""`make package`: reproducibly builds the Debian package dist/rocinante_VERSION_ARCH.deb.

One package serves all supported distributions, because it brings its interpreter and libraries (runtime/tree.py).

The same commit produces the same bytes on any build host, apart from the output of its compiler and binutils. All
downloads are pinned by hash, timestamps are those of the commit (SOURCE_DATE_EPOCH), and files are owned by root.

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
from collections.abc import Iterator
from email.utils import formatdate
from pathlib import Path
from typing import Final

sys.path.append(str(Path(__file__).resolve().parents[1]))

from runtime.tree import INTERPRETER, LIBRARIES, build_runtime

ROOT: Final = Path(__file__).resolve().parents[2]
HERE: Final = Path(__file__).resolve().parent
ARCHITECTURE: Final = "amd64"
SOURCES: Final = ("LICENSE", "MANIFEST.in", "README.md", "pyproject.toml", "setup.py")
PROGRAM_DIRECTORIES: Final = ("DEBIAN", "bin", "system-generators")
SOURCE_TREES: Final = ("rocinante", "www", "proto", "docs", "packaging", "systemd")
COMPLETIONS: Final = {
    "bash": "usr/share/bash-completion/completions/rocinante",
    "zsh": "usr/share/zsh/vendor-completions/_rocinante",
    "fish": "usr/share/fish/vendor_completions.d/rocinante.fish",
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--out", type=Path, default=ROOT / "dist", help="output directory for the package")
    parser.add_argument("--version", help="override the version in the source tree")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="rocinante-deb-") as directory:
        package = PackageBuilder(Path(directory), options.version).run(options.out.resolve())
    print(f"{package} ({package.stat().st_size / 1e6:.0f} MB)")
    return 0


class PackageBuilder:
    """Builds one Debian package in a private working directory."""

    def __init__(self, work: Path, version: str | None) -> None:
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
        build_runtime(self.tree, self._build_wheel())
        self._install_command()
        self._install_files()
        self._install_manual()
        self._write_control_files()
        self._normalize_metadata()
        out.mkdir(parents=True, exist_ok=True)
        package = out / f"rocinante_{self.version}_{ARCHITECTURE}.deb"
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

    def _build_wheel(self) -> Path:
        wheels = self.work / "wheel"
        pip = [sys.executable, "-m", "pip", "--disable-pip-version-check", "wheel", "--no-index", "--no-deps"]
        build = [*pip, "--no-build-isolation", "--wheel-dir", str(wheels), str(self.source)]
        self._run_command(*build)
        (wheel,) = wheels.glob("*.whl")
        return wheel

    def _install_command(self) -> None:
        command = self._add_file("usr/bin/rocinante", mode=0o755)
        # -I (isolated mode) keeps the working directory, environment variables and user packages from affecting what
        # runs.
        command.write_text(f"#!/{INTERPRETER} -I\nfrom rocinante.__main__ import main\n\nmain()\n")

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
        self._add_file("usr/lib/rocinante/size-conntrack-table", systemd / "size-conntrack-table", mode=0o755)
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
        web_ui_link.symlink_to(f"/{LIBRARIES}/rocinante/www")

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
            self._add_file(f"DEBIAN/{name}", HERE / name, mode=0o755)
        etc = sorted(f"/{path.relative_to(self.tree)}" for path in (self.tree / "etc").rglob("*") if path.is_file())
        self._add_file("DEBIAN/conffiles").write_text("".join(f"{path}\n" for path in etc))
        size = sum(path.lstat().st_size for path in iter_package_files(self.tree) if not path.is_symlink())
        fields = {
            "VERSION": self.debian_version,
            "ARCHITECTURE": ARCHITECTURE,
            "SIZE": str(size // 1024),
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


def iter_package_files(tree: Path) -> Iterator[Path]:
    """Yields the files and symlinks of the package in sorted order, excluding the control files."""
    for path in sorted(tree.rglob("*")):
        if (path.is_symlink() or path.is_file()) and path.relative_to(tree).parts[0] != "DEBIAN":
            yield path


if __name__ == "__main__":
    raise SystemExit(main())
