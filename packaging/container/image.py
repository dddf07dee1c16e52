"""`make image`: builds a container image from the newest wheel in dist/ with podman, buildah or docker.

/opt/rocinante is the same as in the Debian package (runtime/tree.py). It is staged outside the image, so nothing is
compiled or downloaded inside it and it contains no caches.

`--base debootstrap` also builds the base image from Debian packages, for hosts that cannot reach an image registry. The
base is cached in .deps."""

import argparse
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

sys.path.append(str(Path(__file__).resolve().parents[1]))

from runtime.tree import build_runtime

ROOT: Final = Path(__file__).resolve().parents[2]
HERE: Final = Path(__file__).resolve().parent
DEFAULT_BASE: Final = "debian:12-slim"
DEBOOTSTRAP_BASE: Final = "debootstrap"
DEBOOTSTRAP_BASE_TAG: Final = "localhost/rocinante-base:debian-12"
BUILDERS: Final = ("podman", "buildah", "docker")
EXCLUDED_PATHS: Final = (
    *("dev/*", "proc/*", "etc/resolv.conf", "usr/share/doc/*", "usr/share/info/*", "usr/share/lintian/*"),
    *("usr/share/locale/*", "usr/share/man/*", "var/cache/apt/*", "var/lib/apt/lists/*", "var/log/*"),
)
"""Paths of the Debian system that are excluded from the base image."""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument(
        "--base", default=DEFAULT_BASE, help=f"base image, or {DEBOOTSTRAP_BASE} to build one (default: {DEFAULT_BASE})"
    )
    parser.add_argument("--tag", action="append", help="image tag; may be repeated (default: rocinante:VERSION)")
    options = parser.parse_args()
    builder = next((name for name in BUILDERS if shutil.which(name)), None)
    if builder is None:
        print(f"building an image requires one of {', '.join(BUILDERS)}: apt-get install podman", file=sys.stderr)
        return 1
    if (probe := subprocess.run([builder, "info"], capture_output=True, text=True, check=False)).returncode:
        print(f"{builder} does not work: {probe.stderr.strip()}", file=sys.stderr)
        print("start its daemon, or use a builder that needs none: apt-get install podman", file=sys.stderr)
        return 1
    wheels = sorted((ROOT / "dist").glob("rocinante-*-cp3*.whl"), key=lambda path: path.stat().st_mtime)
    if not wheels:
        print("no compiled wheel found in dist/: run `make wheel`", file=sys.stderr)
        return 1
    base = build_base_image(builder) if options.base == DEBOOTSTRAP_BASE else options.base
    tags = options.tag or [f"rocinante:{wheels[-1].name.split('-')[1]}", "rocinante:latest"]
    with tempfile.TemporaryDirectory(prefix="rocinante-image-") as directory:
        context = Path(directory)
        shutil.copy(HERE / "Containerfile", context)
        stage_files(context / "root", wheels[-1])
        build_image(builder, context, tags, [f"BASE={base}"])
    print(f"built {', '.join(tags)} from {base}")
    return 0


def build_image(builder: str, context: Path, tags: Sequence[str], arguments: Sequence[str] = ()) -> None:
    command = [builder, "build", "--file", str(context / "Containerfile")]
    command += [part for tag in tags for part in ("--tag", tag)]
    command += [part for argument in arguments for part in ("--build-arg", argument)]
    subprocess.run([*command, str(context)], check=True, stdout=sys.stderr)


def stage_files(root: Path, wheel: Path) -> None:
    """Stages all files that the image adds to its base under `root`."""
    build_runtime(root, wheel)
    command = root / "usr" / "bin" / "rocinante"
    command.parent.mkdir(parents=True)
    shutil.copy(HERE / "rocinante", command)
    command.chmod(0o755)


def build_base_image(builder: str) -> str:
    """Builds a base image of Debian 12 and returns its tag."""
    context = ROOT / ".deps" / "debian-12-minimal"
    if not context.exists():
        bootstrap_debian(context)
    build_image(builder, context, [DEBOOTSTRAP_BASE_TAG])
    return DEBOOTSTRAP_BASE_TAG


def bootstrap_debian(context: Path) -> None:
    """Creates the build context of the base image with debootstrap. Requires root and takes a minute or two."""
    context.parent.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="rocinante-debian-", dir=context.parent) as directory:
        tree, staged_context = Path(directory, "tree"), Path(directory, "context")
        command = ["debootstrap", "--variant=minbase", "bookworm", str(tree)]
        subprocess.run(command, check=True, stdout=sys.stderr)
        staged_context.mkdir()
        exclude_options = [f"--exclude=./{name}" for name in EXCLUDED_PATHS]
        subprocess.run(
            ["tar", "--numeric-owner", *exclude_options, "-C", tree, "-cf", staged_context / "base.tar", "."],
            check=True,
        )
        (staged_context / "Containerfile").write_text("FROM scratch\nADD base.tar /\n")
        staged_context.rename(context)


if __name__ == "__main__":
    raise SystemExit(main())
