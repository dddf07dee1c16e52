"""Installs the packages from conda-forge that conda.lock pins. Run as a script, it pins their newest builds."""

import hashlib
import json
import os
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Final, NamedTuple

LOCK: Final = Path(__file__).with_name("conda.lock")
LOCK_HEADER: Final = "# Bundled builds from conda-forge: name, version, build, SHA-256. Written by `make runtime-lock`."
PYTHON: Final = (Path(__file__).resolve().parents[2] / ".python-version").read_text().strip()
BUNDLED: Final = (
    *("bzip2", "leveldb", "libexpat", "libffi", "liblzma", "libmpdec", "libuuid", "libzlib", "openssl", "python"),
    *("snappy", "zstd"),
)
"""Python and LevelDB with their dependencies, apart from GCC's libraries, which the host provides, and from those of
the standard library's omitted modules."""


class Pin(NamedTuple):
    name: str
    version: str
    build: str
    sha256: str


def read_pins() -> list[Pin]:
    return [Pin(*line.split()) for line in LOCK.read_text().splitlines() if not line.startswith("#")]


def install(pins: list[Pin], work: Path, final_prefix: Path) -> tuple[Path, dict[str, Path]]:
    """Installs the packages under `work`, with `final_prefix` compiled into them, and exits if a checksum differs.

    Returns the environment, and each package's directory of license texts. No code of the packages runs."""
    specs = [f"{pin.name}=={pin.version}={pin.build}" for pin in pins]
    options = ["--no-deps", "--no-pyc", "--skip-run-link-scripts", "--relocate-prefix", str(final_prefix)]
    _create_environment(work, *options, *specs)
    licenses = {}
    for pin in pins:
        # The channel's index has checksums too, but it could change together with a package.
        record = json.loads((work / "env" / "conda-meta" / f"{pin.name}-{pin.version}-{pin.build}.json").read_text())
        extracted = Path(record["extracted_package_dir"])
        actual = hashlib.sha256(extracted.with_name(record["fn"]).read_bytes()).hexdigest()
        if actual != pin.sha256:
            raise SystemExit(f"{record['fn']} has the SHA-256 {actual}, but {LOCK.name} pins {pin.sha256}")
        licenses[pin.name] = extracted / "info" / "licenses"
    return work / "env", licenses


def _create_environment(work: Path, *arguments: str) -> str:
    if shutil.which("micromamba") is None:
        raise SystemExit("the bundled Python comes from conda-forge: please install micromamba")
    command = ["micromamba", "create", "--yes", "--override-channels", "--channel", "conda-forge"]
    # A shared cache has packages that were extracted earlier, so their files need not be those of the archives.
    environment = {**os.environ, "CONDA_PKGS_DIRS": str(work / "packages"), "MAMBA_REGISTER_ENVS": "false"}
    command += ["--prefix", str(work / "env"), *arguments]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    if result.returncode:
        raise SystemExit(f"command failed: {' '.join(command)}\n{result.stdout}{result.stderr}")
    return result.stdout


def update_lock() -> None:
    # python_abi excludes the free-threaded build.
    specs = [f"python={PYTHON}", f"python_abi={PYTHON}=*_cp{PYTHON.replace('.', '')}", "leveldb"]
    with tempfile.TemporaryDirectory(prefix="rocinante-conda-") as work:
        solution = json.loads(_create_environment(Path(work), "--dry-run", "--json", *specs))
    records = {record["name"]: record for record in solution["actions"]["LINK"]}
    lines = [" ".join(records[name][field] for field in Pin._fields) for name in BUNDLED]
    LOCK.write_text("\n".join([LOCK_HEADER, *lines, ""]))
    print(*lines, sep="\n")


if __name__ == "__main__":
    update_lock()
