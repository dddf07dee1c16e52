"""Tests `rocinante certificate`, and how `rocinante config check` validates TLS files."""

from __future__ import annotations

import shutil
from ipaddress import ip_address
from pathlib import Path
from pwd import getpwnam
from tempfile import TemporaryDirectory

import pytest
import yaml
from cryptography import x509

from rocinante.config import external_checks, load_config
from rocinante.config.external_checks import check_tls_files
from rocinante.errors import ConfigError
from rocinante.net.tls import Tls
from tests.integration.cli.runner import Run


def cluster_yaml(path: Path, address: str = "127.0.0.1", **tls: object) -> Path:
    controllers = [{"address": address, "port": 35001, "rest": 8001}]
    cluster = {"name": "test", "controllers": controllers, **({"tls": tls} if tls else {})}
    path.write_text(yaml.safe_dump({"artifact": {"cluster": cluster}}))
    return path


def test_an_authority_a_node_and_a_client(cli: Run, tmp_path: Path) -> None:
    there = ("--dir", str(tmp_path / "tls"))
    file = cluster_yaml(tmp_path / "cluster.yaml")
    assert "authority" in cli("certificate", "nodes", str(file), *there).err, "the CA does not exist yet"
    assert cli("certificate", "authority", *there).status == 0
    assert "would reject certificates from a new one" in cli("certificate", "authority", *there).err
    assert cli("certificate", "nodes", str(file), *there).text == f"{tmp_path}/tls/node1.crt and node1.key\n"
    said = cli("certificate", "nodes", str(file), *there).err
    assert "use --renew" in said
    assert "members" not in said
    before = (tmp_path / "tls/node1.crt").read_bytes()
    assert cli("certificate", "nodes", str(file), "--renew", *there).status == 0
    assert (tmp_path / "tls/node1.crt").read_bytes() != before
    assert cli("certificate", "client", "lb1.example.net", *there).status == 0
    assert "cannot be used as a certificate file name" in cli("certificate", "client", "../x", *there).err
    assert {path.name: oct(path.stat().st_mode)[-3:] for path in (tmp_path / "tls").glob("*.key")} == {
        "authority.key": "600",
        "node1.key": "600",
        "lb1.example.net.key": "600",
    }
    names = {key: str(tmp_path / "tls" / name) for key, name in FILES.items()}
    files = load_config(cluster_yaml(tmp_path / "cluster.yaml", **names))[0].tls.files
    assert files is not None
    assert Tls(files, address="127.0.0.1").alarms == ()


def test_nodes_that_are_added(cli: Run, tmp_path: Path) -> None:
    there = ("--dir", str(tmp_path))
    file = cluster_yaml(tmp_path / "cluster.yaml")
    cli("certificate", "authority", *there)
    cli("certificate", "nodes", str(file), *there)
    before = (tmp_path / "node1.crt").read_bytes()
    content = yaml.safe_load(file.read_text())
    content["artifact"]["cluster"]["controllers"].append({"address": "127.0.0.2", "port": 35001, "rest": 8001})
    file.write_text(yaml.safe_dump(content))
    assert cli("certificate", "nodes", str(file), *there).text == f"{tmp_path}/node2.crt and node2.key\n"
    assert (tmp_path / "node1.crt").read_bytes() == before


def test_certificates_are_for_the_addresses_by_which_nodes_are_called(cli: Run, tmp_path: Path) -> None:
    there = ("--dir", str(tmp_path))
    file = cluster_yaml(tmp_path / "cluster.yaml", "Node1.Example.net")
    cli("certificate", "authority", *there)
    also = [word for name in ("all.example.net", "*.Example.org", "192.0.2.1") for word in ("--also", name)]
    assert cli("certificate", "nodes", str(file), *also, *there).status == 0
    assert "has a scheme" in cli("certificate", "nodes", str(file), "--also", "https://x", *there).err
    own = x509.load_pem_x509_certificate((tmp_path / "node1.crt").read_bytes())
    names = own.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == ["node1", "node1.example.net", "all.example.net", "*.example.org"]
    assert names.get_values_for_type(x509.IPAddress) == [ip_address("192.0.2.1")]
    config, _ = load_config(cluster_yaml(file, **{key: str(tmp_path / name) for key, name in FILES.items()}))
    assert config.tls.files is not None
    assert Tls(config.tls.files, address="node1.example.net").alarms == ()
    (alarm,) = Tls(config.tls.files, address="node2.example.net").alarms
    assert "fails verification for node2.example.net: Hostname mismatch" in alarm


FILES = {"authority": "authority.crt", "certificate": "node1.crt", "key": "node1.key"}


def said(path: Path) -> list[str]:
    config, _ = load_config(path)
    return [line.partition("artifact.cluster.")[2] for line in check_tls_files(path, config)]


def test_what_is_said_of_the_files(cli: Run, tmp_path: Path) -> None:
    there = ("--dir", str(tmp_path))
    file = cluster_yaml(tmp_path / "cluster.yaml")
    cli("certificate", "authority", *there)
    cli("certificate", "nodes", str(file), "--days", "3", *there)
    names = {key: str(tmp_path / name) for key, name in FILES.items()}
    assert said(cluster_yaml(file)) == []
    assert "is not encrypted" in said(cluster_yaml(file, "192.0.2.1"))[0]
    assert "the certificate ends in 2 days" in said(cluster_yaml(file, **names))[0]
    assert "is not valid for '::1'" in said(cluster_yaml(file, "::1", **names))[0]
    other = cluster_yaml(file, **{**names, "key": str(tmp_path / "authority.key")})
    with pytest.raises(ConfigError, match="does not match the key"):
        said(other)
    with pytest.raises(ConfigError, match=r"tls\.key: is missing"):
        load_config(cluster_yaml(file, authority=names["authority"], certificate=names["certificate"]))


@pytest.mark.root
def test_root_is_told_which_files_a_node_of_the_unit_could_not_read(cli: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the warning, files that pass the check as root would make the node exit at its next start."""
    monkeypatch.setattr(external_checks, "NODE_USER", "nobody")
    with TemporaryDirectory() as made:  # pytest's temporary directories are accessible only to root
        directory = Path(made)
        directory.chmod(0o755)
        there = ("--dir", made)
        file = cluster_yaml(directory / "cluster.yaml")
        cli("certificate", "authority", *there)
        cli("certificate", "nodes", str(file), *there)
        names = {key: str(directory / name) for key, name in FILES.items()}
        cluster_yaml(file, **names)
        (warning,) = said(file)
        key = directory / "node1.key"
        assert f"cannot read {key}: run chgrp" in warning
        shutil.chown(key, group=getpwnam("nobody").pw_gid)
        key.chmod(0o640)
        assert said(file) == []
        directory.chmod(0o700)
        (warning,) = said(file)
        assert f"cannot read {' '.join(names.values())}: run chgrp" in warning
