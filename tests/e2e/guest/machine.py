"""Boots Debian's kernel under QEMU's software emulation, and calls the methods of `lab.py` in it.

The guest has the host's root file system, read-only below an overlay in memory, so it runs the host's programs and this
checkout. Its network reaches only the listed ports of the host's loopback interface. It is about 16 times slower than
the host, so the nodes and the tests run on the host."""

import compileall
import json
import lzma
import os
import re
import shutil
import socket
import stat
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from tests.support.tools import ROOT

HOST_ADDRESS: Final = "10.0.2.100"
"""The address at which the guest reaches the forwarded ports."""
_IMAGE: Final = ROOT / ".deps/guest"
_BOOT_MODULES: Final = ("virtio_pci", "9pnet_virtio", "9p", "overlay", "virtio_net")
_CALL_TIMEOUT_S: Final = 600.0
WAIT_TIMEOUT_S: Final = 300.0
TEST_TIMEOUT_S: Final = 1_800.0
"""The limits only end a run that hangs. On a busy host, the guest gets a fraction of a core."""
_KERNEL_ARGUMENTS: Final = (
    "console=ttyS0 loglevel=4 panic=-1 mitigations=off cryptomgr.notests no_timer_check tsc=reliable nowatchdog "
    "init_on_alloc=0 norandmaps"
)
_INIT: Final = """#!/busybox sh
set -e
for module in /modules/*; do /busybox insmod $module; done
/busybox mkdir /host /memory /new
/busybox mount -t 9p -o trans=virtio,version=9p2000.L,msize=512000,ro,cache=loose host /host
/busybox mount -t tmpfs memory /memory
/busybox mkdir /memory/upper /memory/work
/busybox mount -t overlay -o lowerdir=/host,upperdir=/memory/upper,workdir=/memory/work root /new
for mount in proc:proc sysfs:sys devtmpfs:dev tmpfs:run; do
    /busybox mount -t ${{mount%:*}} none /new/${{mount#*:}}
done
/busybox mkdir -p /new/usr/lib/modules
/busybox mount -o bind /host{modules} /new/usr/lib/modules
/busybox cp /lab-http-check /new/usr/bin
/busybox ip link set lo up
/busybox ip link set eth0 up
/busybox ip address add 10.0.2.15/24 dev eth0
export PATH=/usr/sbin:/usr/bin
exec /busybox switch_root /new /bin/sh -c 'cd {root} && {python} -m tests.e2e.guest.lab {port}'
"""


class GuestError(AssertionError):
    """A call failed in the guest. The message has the guest's traceback."""


class GuestLab:
    """A proxy for the `Lab` in the guest. Arguments and results are JSON values."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._received = bytearray()
        self._call_id = 0

    def _read_response(self, method: str) -> tuple[Any, str]:
        """Returns the result and the error of the latest call. Skips the responses to calls that were interrupted."""
        while True:
            while b"\n" not in self._received:
                if not (data := self._connection.recv(1 << 20)):
                    raise GuestError(f"the guest stopped during {method}")
                self._received += data
            line, _, self._received = self._received.partition(b"\n")
            call_id, result, error = json.loads(line)
            if call_id == self._call_id:
                return result, error

    def __getattr__(self, method: str) -> Any:
        def call(*arguments: object, **options: object) -> Any:
            self._call_id += 1
            self._connection.sendall(json.dumps([self._call_id, method, arguments, options]).encode() + b"\n")
            result, error = self._read_response(method)
            if error:
                raise GuestError(error)
            return result

        return call


@contextmanager
def boot_guest(directory: Path, ports: Sequence[int]) -> Iterator[GuestLab]:
    """Runs a guest that can reach `ports` of the host. Its console is written to `console.log` in `directory`."""
    if not Path(os.__file__).stat().st_mode & stat.S_IROTH:
        raise GuestError(
            f"the agent runs as an ordinary user, but only its owner can read the Python in {sys.base_prefix}: "
            "run `make distclean`, and set PYTHON to one that all users can read"
        )
    _prepare_kernel()
    for package in ("rocinante", "tests/e2e/guest"):
        compileall.compile_dir(ROOT / package, quiet=1)
    subprocess.run([sys.executable, "-m", "tests.e2e.guest.lab", "--import-only"], cwd=ROOT, check=True)
    with socket.create_server(("127.0.0.1", 0)) as listener, (directory / "console.log").open("wb") as console:
        control_port = listener.getsockname()[1]
        forwards = "".join(
            f",guestfwd=tcp:{HOST_ADDRESS}:{port}-cmd:busybox nc 127.0.0.1 {port}" for port in (control_port, *ports)
        )
        command = [
            "setpriv", "--pdeathsig", "KILL", "qemu-system-x86_64", "-accel", "tcg", "-cpu", "Nehalem", "-m", "2G",
            "-nodefaults", "-display", "none", "-no-reboot", "-serial", "stdio",
            "-kernel", str(_IMAGE / "vmlinux"), "-initrd", str(_build_initrd(directory, control_port)),
            "-append", _KERNEL_ARGUMENTS,
            "-virtfs", "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap",
            "-netdev", f"user,id=net,restrict=on,ipv6=off{forwards}", "-device", "virtio-net-pci,netdev=net,romfile=",
        ]  # fmt: skip
        with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=console, stderr=console) as qemu:
            try:
                with _accept_guest(listener, qemu, directory) as connection:
                    yield GuestLab(connection)
            finally:
                qemu.kill()


def _accept_guest(listener: socket.socket, qemu: subprocess.Popen[bytes], directory: Path) -> socket.socket:
    listener.settimeout(1.0)
    for _ in range(int(_CALL_TIMEOUT_S)):
        try:
            connection, _ = listener.accept()
        except TimeoutError:
            if qemu.poll() is not None:
                break
        else:
            connection.settimeout(_CALL_TIMEOUT_S)
            return connection
    raise GuestError(f"the guest did not start:\n{(directory / 'console.log').read_text(errors='replace')[-4000:]}")


def _run(*command: str | Path, cwd: Path | None = None, text: bytes = b"") -> bytes:
    return subprocess.run(command, cwd=cwd, input=text, stdout=subprocess.PIPE, check=True).stdout


def _prepare_kernel() -> None:
    """Downloads and unpacks Debian's kernel, unless an earlier run has. Installs nothing."""
    if (_IMAGE / "vmlinux").exists():
        return
    shutil.rmtree(_IMAGE, ignore_errors=True)
    _IMAGE.mkdir(parents=True)
    match = re.search(r"Depends: (linux-image-\S+)", _run("apt-cache", "depends", "linux-image-amd64").decode())
    assert match is not None, "apt has no package linux-image-amd64: these tests need Debian on x86_64"
    _run("apt-get", "download", match[1], cwd=_IMAGE)
    (package,) = _IMAGE.glob("*.deb")
    _run("dpkg-deb", "--extract", package, _IMAGE)
    package.unlink()
    if not (_IMAGE / "lib").exists():
        (_IMAGE / "lib").symlink_to("usr/lib")
    _run("depmod", "--basedir", _IMAGE, _get_release())
    # The guest would take several seconds to decompress its kernel.
    packed = (_IMAGE / f"boot/vmlinuz-{_get_release()}").read_bytes()
    (_IMAGE / "vmlinux").write_bytes(lzma.LZMADecompressor().decompress(packed[packed.index(b"\xfd7zXZ\0") :]))


def _get_release() -> str:
    return next((_IMAGE / "lib/modules").iterdir()).name


def _build_initrd(directory: Path, control_port: int) -> Path:
    tree = directory / "initrd"
    (tree / "modules").mkdir(parents=True)
    shutil.copy("/bin/busybox", tree)
    _run("gcc", "-static", "-Os", "-Wall", "-o", tree / "lab-http-check", Path(__file__).with_name("http_check.c"))
    plan = _run("modprobe", "-d", _IMAGE, "-S", _get_release(), "--show-depends", "--all", *_BOOT_MODULES).decode()
    for number, module in enumerate(dict.fromkeys(re.findall(r"^insmod (\S+)", plan, re.MULTILINE))):
        shutil.copy(module, tree / f"modules/{number:02}-{Path(module).name}")
    modules = (_IMAGE / "lib/modules").resolve()
    (tree / "init").write_text(_INIT.format(modules=modules, root=ROOT, python=sys.executable, port=control_port))
    (tree / "init").chmod(0o755)
    names = "\n".join(str(path.relative_to(tree)) for path in sorted(tree.rglob("*")))
    initrd = directory / "initrd.cpio"
    initrd.write_bytes(_run("busybox", "cpio", "-o", "-H", "newc", cwd=tree, text=names.encode()))
    return initrd
