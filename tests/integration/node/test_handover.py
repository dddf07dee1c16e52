"""Tests that a cluster keeps serving when its leader is low on disk space or its certificate expires."""

import ssl
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

import httpx
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from rocinante.client import Client
from rocinante.net.ca import read_ca
from tests.integration.node.helpers import (
    FAST_TIMERS,
    ConcurrentWriters,
    RestResponse,
    configure_tls,
    make_leader,
    other_nodes,
    reload_config,
    run_cli,
    send_rest,
    wait_log,
)
from tests.support.ca import CertificateAuthority
from tests.support.cluster import Cluster

pytestmark = pytest.mark.slow


def set_disk_full(cluster: Cluster, *numbers: int, is_full: bool = True) -> None:
    """Changes the disk reserve of some nodes, so that their disks count as nearly full or not."""
    cluster.options["storage"] = {"diskReserveBytes": 1024**4 if is_full else 0}
    cluster.write_config(cluster.config)
    for number in numbers:
        reload_config(cluster, number, "configuration reloaded")
    cluster.wait_until(
        lambda: all(("nearly full" in str(cluster.status(number)["alarms"])) == is_full for number in numbers),
        "the disk alarms have changed",
    )


def put(cluster: Cluster, number: int) -> RestResponse:
    return send_rest(cluster, number, "PUT", "/v1/kv/key", b"v")


def wait_put_status(cluster: Cluster, status: int) -> None:
    cluster.wait_until(
        lambda: all(put(cluster, number).status == status for number in cluster.running()),
        f"writes through every node get status {status}",
    )


def test_writes_continue_while_a_majority_has_disk_space(tmp_path: Path) -> None:
    with Cluster(tmp_path, timers=FAST_TIMERS) as cluster:
        cluster.start()
        cluster.wait_voting()
        first = cluster.wait_leader()
        cluster.put(first, "kept", "v")
        with ConcurrentWriters(cluster, 4, prefix="load") as writers:
            set_disk_full(cluster, first)
            cluster.wait_leader(other_than=first)
            writers.wait_more(20)
        writers.check()
        wait_put_status(cluster, 200)
        wait_log(cluster, first, "ALARM: the disk is nearly full")
        wait_log(cluster, first, "stepped down as leader: this node is low on disk space")
        response = send_rest(cluster, first, "POST", "/v1/admin/transfer", {"to": f"node{first}"})
        assert f"node{first} is low on disk space" in response.error[1]

        set_disk_full(cluster, *other_nodes(cluster, first))
        wait_put_status(cluster, 429)
        for number in cluster.nodes:
            assert "nearly full" in put(cluster, number).error[1]
            assert cluster.get(number, "kept") == "v"
            assert send_rest(cluster, number, "DELETE", "/v1/kv/key").status == 200

        second = cluster.wait_leader()
        set_disk_full(cluster, *other_nodes(cluster, second), is_full=False)
        wait_put_status(cluster, 200)
        assert cluster.wait_leader() != second


def has_stable_put_status(cluster: Cluster, status: int) -> bool:
    """Returns whether writes through all nodes get `status` for longer than a handover would take to begin."""
    end_s = time.monotonic() + 1.5
    while all(put(cluster, number).status == status for number in cluster.running()):
        if time.monotonic() > end_s:
            return True
    return False


@pytest.mark.parametrize("states", ["low-healthy-down", "low-healthy-low", "healthy-low-low", "down-healthy-low"])
def test_cluster_without_a_majority_with_disk_space_serves_reads_and_deletions(tmp_path: Path, states: str) -> None:
    """The first node is the leader. The unit tests of the quotas cover all combinations."""
    low, down = ([n for n, state in enumerate(states.split("-"), 1) if state == wanted] for wanted in ("low", "down"))
    with Cluster(tmp_path, timers=FAST_TIMERS) as cluster:
        cluster.start()
        cluster.wait_voting()
        make_leader(cluster, 1)
        for number in cluster.nodes:
            cluster.put(1, f"kept{number}", "v")
        for number in down:
            cluster.kill(number)
        set_disk_full(cluster, *low)
        cluster.wait_until(lambda: has_stable_put_status(cluster, 429), "writes are rejected")
        for number in cluster.running():
            assert "nearly full" in put(cluster, number).error[1]
            assert cluster.get(number, f"kept{number}") == "v"
            assert send_rest(cluster, number, "DELETE", f"/v1/kv/kept{number}").status == 200
            assert cluster.get(number, f"kept{number}") is None
        set_disk_full(cluster, low[-1], is_full=False)
        wait_put_status(cluster, 200)


def reissue_certificate(authority: CertificateAuthority, name: str, lifetime: timedelta) -> None:
    """Replaces a certificate with one that has the same key and expires after `lifetime`."""
    path = authority.directory / f"{name}.crt"
    old = x509.load_pem_x509_certificate(path.read_bytes())
    builder = x509.CertificateBuilder(
        issuer_name=old.issuer,
        subject_name=old.subject,
        public_key=old.public_key(),
        serial_number=x509.random_serial_number(),
        extensions=list(old.extensions),
    )
    builder = builder.not_valid_before(old.not_valid_before_utc).not_valid_after(datetime.now(UTC) + lifetime)
    certificate = builder.sign(read_ca(authority.directory).key, hashes.SHA256())
    path.write_bytes(certificate.public_bytes(serialization.Encoding.PEM))


def test_leader_with_expired_certificate_hands_over_and_is_not_ready(tmp_path: Path) -> None:
    authority = CertificateAuthority(tmp_path)
    unverified = ssl.create_default_context()  # like the kubelet's probes
    unverified.check_hostname = False
    unverified.verify_mode = ssl.CERT_NONE
    with Cluster(tmp_path, timers=FAST_TIMERS) as cluster, httpx.Client(verify=unverified, trust_env=False) as http:
        for number, node in cluster.nodes.items():
            configure_tls(cluster, number, authority, plain=False)
            node.tls = unverified
        cluster.start()
        cluster.wait_voting()
        leader = cluster.wait_leader()
        url = cluster.url(leader).replace("http:", "https:")
        reissue_certificate(authority, f"node{leader}", timedelta(seconds=4))
        reload_config(cluster, leader, "configuration reloaded")
        wait_log(cluster, leader, "stepped down as leader: this node has an invalid certificate")
        for path in ("/readyz", "/health"):
            response = http.get(url + path)
            assert (response.status_code, "the certificate has ended" in response.text) == (503, True)
        assert http.get(f"{url}/livez").status_code == 200
        with Client(cluster.endpoints(), cacert=authority.path) as client:
            client.kv.put("key", "v")
        arguments = ("-c", ",".join(cluster.endpoints()), "snapshot", "backup", str(tmp_path / "backups"))
        backup = run_cli(*arguments, ROCINANTE_CACERT=str(authority.path))
        assert backup.returncode == 0, backup.stderr

        reissue_certificate(authority, f"node{leader}", timedelta(days=30))
        reload_config(cluster, leader, "configuration reloaded")
        cluster.wait_until(lambda: http.get(f"{url}/readyz").status_code == 200, "the node is ready again")
