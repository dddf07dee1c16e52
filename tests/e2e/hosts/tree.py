"""Builds and caches the base file system (tree) of test hosts: Debian or Ubuntu with systemd, sshd and Ansible's
prerequisites.

`ROCINANTE_LAB_SYSTEM` selects an entry of SYSTEMS. The default is the first.

A tree is named after the digest of its recipe, so changing the recipe creates a new tree. It is built in a temporary
directory, renamed atomically and never modified again. A build takes one or two minutes and downloads Debian packages,
while a cached tree is available immediately. The `CACHED_TREES_MAX` most recently used trees are kept."""

import fcntl
import hashlib
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

import httpx

from tests.e2e.hosts.names import CACHE_DIR, USER, LabError, run_command


class System(NamedTuple):
    """The debootstrap arguments for one distribution."""

    suite: str
    mirror: str
    script: str = ""
    """The debootstrap script to use for a suite that debootstrap may not know."""
    keyring: str = ""
    """The path on the mirror of the package with its signing keys, if debootstrap's default keys do not apply."""
    keyring_sha256: str = ""
    keyring_file: str = ""
    """The path of the keyring file in that package."""


SYSTEMS: Final = {
    "debian": System("bookworm", "http://deb.debian.org/debian"),
    "debian13": System("trixie", "http://deb.debian.org/debian"),
    "agents": System("bookworm", "http://deb.debian.org/debian"),
    "agents13": System("trixie", "http://deb.debian.org/debian"),
    "proxies": System("bookworm", "http://deb.debian.org/debian"),
    "ubuntu": System(
        "noble", "http://archive.ubuntu.com/ubuntu", "/usr/share/debootstrap/scripts/gutsy",
        "pool/main/u/ubuntu-keyring/ubuntu-keyring_2023.11.28.1_all.deb",
        "36de43b15853ccae0028e9a767613770c704833f82586f28eb262f0311adb8a8",
        "usr/share/keyrings/ubuntu-archive-keyring.gpg",
    ),
}  # fmt: skip
SYSTEM_ENV_VAR: Final = "ROCINANTE_LAB_SYSTEM"
PACKAGES: Final = (
    "adduser",
    "dbus",
    "iproute2",
    "openssh-server",
    "procps",
    "python3",
    "python3-apt",
    "sudo",
    "systemd",
    "systemd-sysv",
)
EXTRA_PACKAGES: Final = {
    "debian13": ("python3-plyvel",),  # the package of 0.11 needs it, and hosts cannot reach a mirror
    "agents": ("bird2", "curl", "haproxy", "keepalived", "kmod", "nftables"),
    "agents13": ("curl", "keepalived", "kmod", "nftables", "python3-plyvel"),
    "proxies": ("libnginx-mod-http-lua", "nginx"),
}
"""Additional packages, by system."""
FILES: Final = {
    "etc/sudoers.d/admin": f"{USER} ALL=(ALL) NOPASSWD: ALL\n",
    # Authorized keys are stored outside the home directories. The lab provides the host key (lab.py).
    "etc/ssh/sshd_config.d/lab.conf": (
        "AuthorizedKeysFile /etc/ssh/authorized_keys\nHostKey /etc/ssh/lab_host_key\nPasswordAuthentication no\n"
        "UseDNS no\nMaxStartups 64\n"
    ),
    "etc/systemd/journald.conf.d/lab.conf": "[Journal]\nStorage=persistent\nRateLimitIntervalSec=0\nSystemMaxUse=64M\n",
    "etc/apt/apt.conf.d/99lab": 'APT::Periodic::Enable "0";\n',
}
"""The files to write into the tree, as a mapping from path to content."""
SETUP_SCRIPT: Final = f"""\
set -e
useradd --create-home --shell /bin/bash {USER}
chmod 0440 /etc/sudoers.d/admin
rm -f /etc/ssh/ssh_host_* /etc/machine-id /etc/resolv.conf
: >/etc/machine-id
for unit in apt-daily.timer apt-daily-upgrade.timer dpkg-db-backup.timer e2scrub_all.timer fstrim.timer \
    systemd-timesyncd.service systemd-networkd.service systemd-resolved.service console-getty.service \
    getty.target systemd-udevd.service systemd-journald-audit.socket; do
    ln -sf /dev/null /etc/systemd/system/$unit
done
systemctl disable ssh.socket # Ubuntu's way to start it
systemctl enable ssh.service
rm -rf /var/lib/apt/lists/* /var/cache/apt/archives/*.deb /usr/share/doc/* /usr/share/locale/*
"""
BUILD_TIMEOUT_S: Final = 3600.0
CACHED_TREES_MAX: Final = 2 * len(SYSTEMS)


def selected_system() -> System:
    """Returns the system selected by `ROCINANTE_LAB_SYSTEM`. Raises LabError if it is unknown."""
    name = os.environ.get(SYSTEM_ENV_VAR) or next(iter(SYSTEMS))
    if name not in SYSTEMS:
        raise LabError(f"{SYSTEM_ENV_VAR} is {name!r}, expected {' or '.join(SYSTEMS)}")
    return SYSTEMS[name]


def selected_packages() -> tuple[str, ...]:
    """Returns the packages to install for the selected system."""
    return PACKAGES + EXTRA_PACKAGES.get(os.environ.get(SYSTEM_ENV_VAR, ""), ())


def tree_path(system: System) -> Path:
    """Returns the cache directory of the tree, which is named after the digest of its recipe."""
    recipe = repr((system, selected_packages(), sorted(FILES.items()), SETUP_SCRIPT))
    return CACHE_DIR / f"{system.suite}-{hashlib.sha256(recipe.encode()).hexdigest()[:16]}"


def ensure_tree() -> Path:
    """Returns the path of the base file system, building it if necessary. Raises LabError."""
    if os.getuid():
        raise LabError("creating test hosts requires root")
    system = selected_system()
    CACHE_DIR.mkdir(parents=True, exist_ok=True)
    with _lock_cache():
        path = tree_path(system)
        if not path.is_dir():
            _build_tree(system, path)
        os.utime(path)
        _prune_trees(path)
    return path


@contextmanager
def _lock_cache() -> Iterator[None]:
    with (CACHE_DIR / "lock").open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


def _build_tree(system: System, path: Path) -> None:
    if shutil.which("debootstrap") is None and not Path("/usr/sbin/debootstrap").exists():
        raise LabError("debootstrap is missing: apt-get install debootstrap")
    scratch = Path(tempfile.mkdtemp(prefix="making-", dir=CACHE_DIR))
    try:
        options = ["--variant=minbase", f"--include={','.join(selected_packages())}"]
        positional_args = [system.suite, str(scratch), system.mirror, *([system.script] if system.script else [])]
        with tempfile.TemporaryDirectory(prefix="rocinante-keys-") as keys:
            if system.keyring:
                options.append(f"--keyring={_download_keyring(system, Path(keys))}")
            # Skipping the sync after each file is safe, because an interrupted build is never renamed to its final
            # path.
            run_command(
                "env", "DPKG_FORCE=unsafe-io", "debootstrap", *options, *positional_args, timeout_s=BUILD_TIMEOUT_S
            )
        for name, content in FILES.items():
            target = scratch / name
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_text(content)
        run_command("chroot", scratch, "/bin/sh", stdin=SETUP_SCRIPT)
        scratch.chmod(0o755)
        scratch.rename(path)
    finally:
        if scratch.exists():
            _remove_incomplete_tree(scratch)


def _remove_incomplete_tree(scratch: Path) -> None:
    """Removes an incomplete tree, first unmounting the kernel file systems that a killed debootstrap leaves in it."""
    mounts = [line.split()[1] for line in Path("/proc/self/mounts").read_text().splitlines()]
    for mount_point in reversed(mounts):
        if mount_point.startswith(f"{scratch}/"):
            run_command("umount", mount_point)
    shutil.rmtree(scratch)


def _download_keyring(system: System, directory: Path) -> Path:
    """Downloads and verifies the mirror's keyring package, and returns the path of the keyring file."""
    try:
        content = httpx.get(f"{system.mirror}/{system.keyring}", follow_redirects=True).raise_for_status().content
    except httpx.HTTPError as error:
        raise LabError(f"{system.mirror}/{system.keyring}: {error}") from None
    if hashlib.sha256(content).hexdigest() != system.keyring_sha256:
        raise LabError(f"{system.mirror}/{system.keyring} does not have the expected SHA-256 digest")
    package = directory / "keyring.deb"
    package.write_bytes(content)
    run_command("dpkg-deb", "--extract", package, directory)
    return directory / system.keyring_file


def _prune_trees(current: Path) -> None:
    """Removes trees of older recipes and the leftovers of interrupted builds.

    The most recent older trees are kept, because a running lab may have one mounted and would lose all files that are
    not open."""
    for path in CACHE_DIR.glob("making-*"):
        _remove_incomplete_tree(path)
    trees = sorted((path for path in CACHE_DIR.iterdir() if path.is_dir()), key=lambda path: path.stat().st_mtime)
    for path in trees[:-CACHED_TREES_MAX]:
        if path != current:
            shutil.rmtree(path)
