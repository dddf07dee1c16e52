"""Tests docs/upgrades.md on an open and a secured installation of the previous release, while its clients write.

`__main__` runs this module inside the hub namespace, like `manifests`."""

import secrets
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from rocinante.client import Client
from rocinante.net.ca import create_ca, issue_certificate
from rocinante.tools.bench.worker_pool import wait_until
from tests.compatibility.released import COMMITS
from tests.e2e.containers.network import run_command
from tests.e2e.containers.scenario import timed_step
from tests.e2e.containers.writers import BackgroundWriters, assert_no_lost_writes
from tests.e2e.hosts import packages
from tests.e2e.kubernetes.manifests import IMAGE, READY_TIMEOUT_S, LifecycleScenario, connect, follow_manual, main
from tests.support.doc_examples import ROOT

PREVIOUS: Final = "0.10.0"


def build_previous_image() -> None:
    """Replaces the program in the current image with that of the previous release's package."""
    packages.build_previous()
    with tempfile.TemporaryDirectory() as context:
        run_command("dpkg-deb", "--extract", packages.PACKAGE_DIR / "rocinante_previous.deb", Path(context, "root"))
        Path(context, "Containerfile").write_text(
            "FROM rocinante:latest\nUSER 0\nRUN rm -r /opt/rocinante\nCOPY root/opt/ /opt/\n"
            "RUN /opt/rocinante/bin/python3 -m compileall -q /opt/rocinante/lib/python3 /opt/rocinante/lib/python3.11\n"
            "USER 10001:10001\n"
        )
        run_command("podman", "build", "--quiet", "--tag", f"{IMAGE}:{PREVIOUS}", context)


@contextmanager
def keep_writing(connect_client: Callable[[], Client], phase: str) -> Iterator[None]:
    writers = BackgroundWriters(connect_client)
    try:
        wait_until(lambda: writers.count > 100, "clients write", timeout_s=READY_TIMEOUT_S)
        with timed_step(phase):
            yield
    finally:
        writers.stop()
    assert_no_lost_writes(writers, phase)
    assert not writers.failed


class UpgradeScenario(LifecycleScenario):
    def deploy_previous(self, overlay: str) -> None:
        self.write_kustomization(PREVIOUS, 3, f"packaging/kubernetes/{overlay}")
        self._kubernetes.kubectl("apply", "-k", str(self._overlay_dir))
        self.kubectl("rollout", "status", "statefulset", "rocinante", f"--timeout={READY_TIMEOUT_S:.0f}s")

    def upgrade_open(self) -> None:
        self.deploy_previous("base")
        with keep_writing(connect, "upgrade an open cluster"):
            follow_manual(self._kubernetes, "create a secret for an open cluster", page="upgrades.md")
            self.apply("1", 3)
        self.read_token()
        with keep_writing(self.connect, "end anonymous access"):
            follow_manual(self._kubernetes, "save the secret")
            run_command("sed", "-i", "/^anonymous$/d", self._overlay_dir / "rocinante.secret")
            follow_manual(self._kubernetes, "replace the secret")
        self.assert_closed(3)

    def upgrade_secured(self) -> None:
        token, authority = secrets.token_urlsafe(32), create_ca(self._overlay_dir / "certificates", "pods")
        node = issue_certificate(authority.parent, "node", ["*.rocinante.rocinante.svc"])
        files = {"ca.crt": authority, "tls.crt": node, "tls.key": node.with_suffix(".key")}
        self.kubectl("create", "namespace", "rocinante")
        create = partial(self.kubectl, "create", "secret", "generic")
        create("rocinante-tls", *(f"--from-file={key}={path}" for key, path in files.items()))
        create("rocinante-tokens", f"--from-literal=tokens={token}")
        self.deploy_previous("secured")
        with keep_writing(partial(connect, token, str(authority)), "upgrade a secured cluster"):
            follow_manual(self._kubernetes, "create a secret from the tokens and the CA", page="upgrades.md")
            self.write_kustomization("1", 3)
            self._kubernetes.kubectl("apply", "-k", str(self._overlay_dir))
            self.kubectl("rollout", "status", "statefulset", "rocinante", f"--timeout={READY_TIMEOUT_S:.0f}s")
        self.read_token()
        self.wait_ready(3)
        self.assert_closed(3)

    def run_steps(self) -> None:
        archive = self._overlay_dir / "previous.tar"
        run_command("git", "-C", ROOT, "archive", f"--output={archive}", COMMITS[PREVIOUS], "packaging/kubernetes")
        shutil.unpack_archive(archive, self._overlay_dir)
        self.upgrade_open()
        self.kubectl("delete", "namespace", "rocinante")
        self.upgrade_secured()


if __name__ == "__main__":
    raise SystemExit(main(UpgradeScenario, (PREVIOUS, "1")))
