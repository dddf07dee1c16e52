"""Tests that the Debian package builds reproducibly and can be installed, upgraded, removed and purged offline (`make
systemd-test`). The test host is an in-memory overlay on the local file system."""

import re
import subprocess
from importlib.util import cache_from_source
from pathlib import Path

import pytest

from rocinante.compiled import COMPILED_MODULES
from rocinante.version import __version__
from tests.e2e.packaging.debian_package import build_deb, read_pinned_versions

pytestmark = [pytest.mark.extended, pytest.mark.root, pytest.mark.timeout(600)]
NEXT_VERSION = "99.0.0"
PACKAGE_BYTES_MAX = 80_000_000


@pytest.fixture(scope="module")
def prefix(package: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns /opt/rocinante of the extracted package."""
    tree = tmp_path_factory.mktemp("extracted")
    subprocess.run(["dpkg-deb", "--extract", package, tree], check=True)
    return tree / "opt/rocinante"


@pytest.fixture(scope="module")
def names(package: Path) -> list[str]:
    listing = subprocess.run(["dpkg-deb", "--contents", package], capture_output=True, text=True, check=True).stdout
    return [line.split(maxsplit=5)[5].removeprefix(".") for line in listing.splitlines()]


def test_package_build_is_reproducible(package: Path, tmp_path: Path) -> None:
    assert build_deb(tmp_path).read_bytes() == package.read_bytes()


def test_package_contains_expected_files(names: list[str]) -> None:
    text = "\n".join(names)
    for path in (
        "/usr/bin/rocinante",
        "/lib/systemd/system/rocinante@.service",
        "/lib/systemd/system-generators/rocinante-keepalived-generator",
        "/usr/lib/rocinante/conntrack-sysctl.conf",
        "/usr/lib/rocinante/size-conntrack-table",
        "/etc/needrestart/conf.d/rocinante.conf",
        "/usr/share/man/man1/rocinante-node.1.gz",
        "/usr/share/doc/rocinante/CHANGELOG.md.gz",
        "/usr/share/bash-completion/completions/rocinante",
        "/opt/rocinante/bin/python3",
        "/opt/rocinante/ssl/certs -> /etc/ssl/certs",
        "/opt/rocinante/lib/python3/rocinante/www/index.html",
        "/opt/rocinante/lib/python3/rocinante/agents/affinity/proxy_config/scripts/relay.lua",
        "/opt/rocinante/lib/python3/rocinante/agents/affinity/proxy_config/templates/nginx/router.conf.j2",
    ):
        assert path in names, path
    for module in COMPILED_MODULES:
        assert re.search(rf"^/opt/rocinante/lib/python3/{module.replace('.', '/')}\..*\.so$", text, re.M), module
    assert not re.search(r"/Cython/|\.venv|/tests?/|/lib(gcc|gomp|stdc|readline|tk|sqlite|ncurses)", text)


def test_package_is_small(package: Path) -> None:
    assert package.stat().st_size < PACKAGE_BYTES_MAX


def test_package_has_bytecode_for_every_module(prefix: Path) -> None:
    assert [path for path in prefix.rglob("*.py") if not Path(cache_from_source(path)).exists()] == []


def test_package_has_the_license_of_every_part(prefix: Path) -> None:
    for name in read_pinned_versions():
        assert any((prefix / "licenses" / name).iterdir()), name
    for info in prefix.glob("lib/python3/*.dist-info"):
        assert any(re.match("LICEN[CS]E|COPYING", path.name) for path in info.rglob("*")), info.name


def test_bundled_python_has_the_pinned_versions(prefix: Path) -> None:
    script = "import platform, ssl; print(platform.python_version(), ssl.OPENSSL_VERSION.split()[1])"
    output = subprocess.check_output([prefix / "bin/python3", "-I", "-c", script], text=True)
    pinned = read_pinned_versions()
    assert output.split() == [pinned["python"], pinned["openssl"]]


def test_bundled_python_has_every_standard_name_that_the_product_uses(prefix: Path) -> None:
    """conda-forge builds for an old kernel and glibc, so its Python lacks some constants and functions."""
    command = [
        prefix / "bin/python3",
        "-I",
        Path(__file__).with_name("missing_names.py"),
        prefix / "lib/python3/rocinante",
    ]
    assert subprocess.check_output(command, text=True) == ""


def test_lintian_reports_no_errors_or_warnings(package: Path) -> None:
    command = ["lintian", "--allow-root", "--tag-display-limit", "0", "--fail-on", "error,warning", str(package)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stdout) == (0, ""), result.stdout + result.stderr


class ChrootHost:
    """An in-memory overlay on the local file system in a private mount namespace. Changes are discarded with the
    namespace."""

    def __init__(self, mount_point: Path) -> None:
        self.mount_point = mount_point

    def run(self, script: str) -> str:
        """Runs a script as root on the host, without network access, and returns its output."""
        prepare = (
            f"set -e; mount -t tmpfs -o size=1g none {self.mount_point}; cd {self.mount_point}; mkdir upper work root; "
            "mount -t overlay -o lowerdir=/,upperdir=upper,workdir=work overlay root; "
            "mount -t proc proc root/proc; mount -t tmpfs tmpfs root/run; mount -t tmpfs tmpfs root/tmp; "
            "mount --rbind /dev root/dev; cp '"
            f"{self.mount_point.parent}/packages'/*.deb root/tmp; "
            "exec chroot root /bin/bash -euo pipefail"
        )
        result = subprocess.run(
            ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child", "/bin/sh", "-c", prepare],
            input=script, capture_output=True, text=True, check=False,
            env={"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "LC_ALL": "C.UTF-8", "DEBIAN_FRONTEND": "noninteractive"},
        )  # fmt: skip
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout


@pytest.fixture
def host(package: Path, tmp_path: Path) -> ChrootHost:
    (tmp_path / "packages").mkdir()
    (tmp_path / "packages" / "rocinante.deb").hardlink_to(package)
    # The upgrade package has the same content with a higher version, which avoids a second build.
    subprocess.run(["dpkg-deb", "--raw-extract", package, tmp_path / "next"], check=True)
    control = tmp_path / "next" / "DEBIAN" / "control"
    control.write_text(re.sub(r"(?m)^Version: .*$", f"Version: {NEXT_VERSION}", control.read_text()))
    (tmp_path / "next" / "etc/default/rocinante").write_text("# another default\n")
    subprocess.run(
        ["dpkg-deb", "-Znone", "--root-owner-group", "--build", tmp_path / "next", tmp_path / "packages" / "next.deb"],
        check=True, capture_output=True,
    )  # fmt: skip
    (tmp_path / "host").mkdir()
    return ChrootHost(tmp_path / "host")


LIFECYCLE_SCRIPT = f"""
dpkg --install /tmp/rocinante.deb >/dev/null
rocinante version | grep -q '^rocinante {__version__} '
rocinante version -o json | grep -q '"compiled": true'
getent passwd rocinante | grep -q /usr/sbin/nologin
[ "$(stat -c '%U %a' /var/lib/rocinante)" = 'rocinante 750' ]
rocinante config check /usr/share/doc/rocinante/examples/rocinante.yaml >/dev/null
cd / && python3 -I -c 'import sys; assert not any("/opt/rocinante" in path for path in sys.path)'
/opt/rocinante/bin/python3 -I -c 'import grpc, ngh2, numpy, plyvel; assert grpc.__file__.startswith("/opt/rocinante/")'
/opt/rocinante/bin/python3 -I -c 'import ssl; assert ssl.create_default_context().get_ca_certs()'
[ -z "$(dpkg --verify rocinante | grep -v '^missing .* /usr/share/')" ]
echo installed

mkdir -p /var/lib/rocinante/node1 /var/cache/rocinante /etc/systemd/system/multi-user.target.wants
mount -t tmpfs none /var/lib/rocinante/node1
cp /tmp/rocinante.deb /var/cache/rocinante
echo data >/var/lib/rocinante/node1/log
echo mine >/etc/rocinante/rocinante.yaml
echo ROCINANTE_OPTIONS=--join >/etc/default/rocinante
ln -s /lib/systemd/system/rocinante@.service /etc/systemd/system/multi-user.target.wants/rocinante@node1.service
dpkg --install --force-confdef --force-confold /tmp/next.deb >/dev/null
[ "$(dpkg-query -W -f '${{Version}}' rocinante)" = {NEXT_VERSION} ]
grep -q join /etc/default/rocinante
grep -q data /var/lib/rocinante/node1/log
grep -q mine /etc/rocinante/rocinante.yaml
echo upgraded

dpkg --remove rocinante >/dev/null
[ ! -e /opt/rocinante ] && [ ! -e /usr/bin/rocinante ] && [ -d /opt ]
grep -q data /var/lib/rocinante/node1/log
grep -q mine /etc/rocinante/rocinante.yaml
grep -q join /etc/default/rocinante
echo removed

dpkg --purge rocinante >/tmp/purge.log
grep -q 'data in /var/lib/rocinante;' /tmp/purge.log
grep -q data /var/lib/rocinante/node1/log
for path in /var/cache/rocinante /etc/rocinante /etc/default/rocinante \
    /etc/systemd/system/multi-user.target.wants/rocinante@node1.service; do
    [ ! -e "$path" ]
    [ ! -L "$path" ]
done
getent passwd rocinante >/dev/null
echo purged
"""


def test_package_lifecycle_on_offline_host(host: ChrootHost) -> None:
    assert host.run(LIFECYCLE_SCRIPT).split() == ["installed", "upgraded", "removed", "purged"]


SKIPPED_RELEASE_SCRIPT = """
mkdir -p /tmp/old/DEBIAN /tmp/old/etc
printf '%s: %s\\n' Package rocinante Version 0.10.0 Architecture all Maintainer none Description old \\
    >/tmp/old/DEBIAN/control
echo /etc/old.conf | tee /tmp/old/etc/old.conf >/tmp/old/DEBIAN/conffiles
dpkg-deb --build /tmp/old >/dev/null
for step in '--install /tmp/old.deb' '--remove rocinante' '--purge rocinante'; do
    dpkg $step >/dev/null
    dpkg --install /tmp/rocinante.deb 2>&1 | grep -c 'finish the upgrade with 0.11' || true
    dpkg-query --show --showformat '${db:Status-Status} ' rocinante
    [ -e /opt/rocinante ] && echo new || echo unchanged
done
"""


def test_upgrade_that_skips_a_release_changes_nothing(host: ChrootHost) -> None:
    expected = ["1", "installed unchanged", "1", "config-files unchanged", "0", "installed new"]
    assert host.run(SKIPPED_RELEASE_SCRIPT).splitlines() == expected


OPEN_CLUSTER_SCRIPT = """
ip link set lo up
ip address add 10.1.0.11/32 dev lo
mkdir -p /etc/rocinante /etc/systemd/system/multi-user.target.wants /run/systemd/system
printf '#!/bin/sh\\necho "$*" >>/tmp/systemctl.log; [ "$1" = daemon-reload ]' >/usr/bin/systemctl
echo 'artifact: {cluster: {name: shop, controllers: [{address: 10.1.0.11, port: 7400, rest: 7401}]}}' \\
    >/etc/rocinante/rocinante.yaml
dpkg --install /tmp/rocinante.deb 2>&1
echo ---
ln -s /lib/systemd/system/rocinante@.service /etc/systemd/system/multi-user.target.wants/rocinante@node1.service
dpkg --install --force-confold /tmp/next.deb 2>&1
echo ---
rocinante secret create --anonymous
/var/lib/dpkg/info/rocinante.postinst configure 2>&1
echo ---
cat /tmp/systemctl.log
"""


def test_upgrade_of_an_open_node_names_the_remedy_and_restarts_nothing(host: ChrootHost) -> None:
    without_node, upgrade, secured, systemctl = host.run(OPEN_CLUSTER_SCRIPT).split("\n---\n")
    assert "Do not restart it" in upgrade
    assert "rocinante secret create" in upgrade
    assert "--anonymous" in upgrade
    assert "WARNING" not in without_node + secured
    assert not re.search("start|stop", systemctl)
