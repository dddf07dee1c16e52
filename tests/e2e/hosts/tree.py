"""Builds and caches the base file system (tree) of test hosts: Debian or Ubuntu with systemd, sshd and Ansible's
prerequisites.

`ROCINANTE_LAB_SYSTEM` selects an entry of SYSTEMS. The default is the first.

A tree is named after the digest of its recipe, so changing the recipe creates a new tree. It is built in a temporary
directory, renamed atomically and never modified again. A build takes one or two minutes and downloads Debian packages,
while a cached tree is available immediately. The `CACHED_TREES_MAX` most recently used trees are kept."""

from __future__ import annotations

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

from tests.e2e.hosts.names import CACHE, USER, LabError, run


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
    "gateways": System("bookworm", "http://deb.debian.org/debian"),
    "balancers": System("bookworm", "http://deb.debian.org/debian"),
    "ubuntu": System(
        "noble", "http://archive.ubuntu.com/ubuntu", "/usr/share/debootstrap/scripts/gutsy",
        "pool/main/u/ubuntu-keyring/ubuntu-keyring_2023.11.28.1_all.deb",
        "36de43b15853ccae0028e9a767613770c704833f82586f28eb262f0311adb8a8",
        "usr/share/keyrings/ubuntu-archive-keyring.gpg",
    ),
}  # fmt: skip
VARIABLE: Final = "ROCINANTE_LAB_SYSTEM"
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
MORE: Final = {
    "debian13": ("python3-plyvel",),  # a dependency on this release; hosts cannot reach a mirror
    "gateways": ("curl", "keepalived", "kmod", "nftables"),
    "balancers": ("haproxy",),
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
SCRIPT: Final = f"""\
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
MAKE_TIMEOUT_S: Final = 3600.0
KEPT_MAX: Final = 2 * len(SYSTEMS)


def system() -> System:
    """Returns the system selected by `ROCINANTE_LAB_SYSTEM`. Raises LabError if it is unknown."""
    name = os.environ.get(VARIABLE) or next(iter(SYSTEMS))
    if name not in SYSTEMS:
        raise LabError(f"{VARIABLE} is {name!r}, expected {' or '.join(SYSTEMS)}")
    return SYSTEMS[name]


def packages() -> tuple[str, ...]:
    """Returns the packages to install for the selected system."""
    return PACKAGES + MORE.get(os.environ.get(VARIABLE, ""), ())


def place(made: System) -> Path:
    """Returns the cache directory of the tree, which is named after the digest of its recipe."""
    recipe = repr((made, packages(), sorted(FILES.items()), SCRIPT))
    return CACHE / f"{made.suite}-{hashlib.sha256(recipe.encode()).hexdigest()[:16]}"


def tree() -> Path:
    """Returns the path of the base file system, building it if necessary. Raises LabError."""
    if os.getuid():
        raise LabError("creating test hosts requires root")
    made = system()
    CACHE.mkdir(parents=True, exist_ok=True)
    with _lock():
        path = place(made)
        if not path.is_dir():
            _make(made, path)
        os.utime(path)
        _remove_old(path)
    return path


@contextmanager
def _lock() -> Iterator[None]:
    with (CACHE / "lock").open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


def _make(made: System, path: Path) -> None:
    if shutil.which("debootstrap") is None and not Path("/usr/sbin/debootstrap").exists():
        raise LabError("debootstrap is missing: apt-get install debootstrap")
    scratch = Path(tempfile.mkdtemp(prefix="making-", dir=CACHE))
    try:
        options = ["--variant=minbase", f"--include={','.join(packages())}"]
        where = [made.suite, str(scratch), made.mirror, *([made.script] if made.script else [])]
        with tempfile.TemporaryDirectory(prefix="rocinante-keys-") as keys:
            if made.keyring:
                options.append(f"--keyring={_keyring(made, Path(keys))}")
            # Skipping the sync after each file is safe, because an interrupted build is never renamed to its final
            # path.
            run("env", "DPKG_FORCE=unsafe-io", "debootstrap", *options, *where, timeout_s=MAKE_TIMEOUT_S)
        for name, content in FILES.items():
            target = scratch / name
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_text(content)
        run("chroot", scratch, "/bin/sh", stdin=SCRIPT)
        scratch.chmod(0o755)
        scratch.rename(path)
    finally:
        if scratch.exists():
            _remove(scratch)


def _remove(scratch: Path) -> None:
    """Removes an incomplete tree, first unmounting the kernel file systems that a killed debootstrap leaves in it."""
    mounts = [line.split()[1] for line in Path("/proc/self/mounts").read_text().splitlines()]
    for place in reversed(mounts):
        if place.startswith(f"{scratch}/"):
            run("umount", place)
    shutil.rmtree(scratch)


def _keyring(made: System, directory: Path) -> Path:
    """Downloads and verifies the mirror's keyring package, and returns the path of the keyring file."""
    try:
        content = httpx.get(f"{made.mirror}/{made.keyring}", follow_redirects=True).raise_for_status().content
    except httpx.HTTPError as error:
        raise LabError(f"{made.mirror}/{made.keyring}: {error}") from None
    if hashlib.sha256(content).hexdigest() != made.keyring_sha256:
        raise LabError(f"{made.mirror}/{made.keyring} does not have the expected SHA-256 digest")
    package = directory / "keyring.deb"
    package.write_bytes(content)
    run("dpkg-deb", "--extract", package, directory)
    return directory / made.keyring_file


def _remove_old(current: Path) -> None:
    """Removes trees of older recipes and the leftovers of interrupted builds.

    The most recent older trees are kept, because a running lab may have one mounted and would lose all files that are
    not open."""
    for path in CACHE.glob("making-*"):
        _remove(path)
    trees = sorted((path for path in CACHE.iterdir() if path.is_dir()), key=lambda path: path.stat().st_mtime)
    for path in trees[:-KEPT_MAX]:
        if path != current:
            shutil.rmtree(path)
