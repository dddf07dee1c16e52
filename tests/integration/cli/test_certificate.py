"""Tests `rocinante certificate`, and how `rocinante config check` validates TLS files."""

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
from rocinante.net.tls_manager import TlsManager
from tests.integration.cli.runner import RunCli


def write_cluster_yaml(path: Path, address: str = "127.0.0.1", **tls: object) -> Path:
    controllers = [{"address": address, "port": 35001, "rest": 8001}]
    cluster = {"name": "test", "controllers": controllers, **({"tls": tls} if tls else {})}
    path.write_text(yaml.safe_dump({"artifact": {"cluster": cluster}}))
    return path


def test_ca_node_and_client_certificates_are_created(cli: RunCli, tmp_path: Path) -> None:
    dir_option = ("--dir", str(tmp_path / "tls"))
    file = write_cluster_yaml(tmp_path / "cluster.yaml")
    assert "authority" in cli("certificate", "nodes", str(file), *dir_option).err, "the CA does not exist yet"
    assert cli("certificate", "authority", *dir_option).status == 0
    assert "would reject certificates from a new one" in cli("certificate", "authority", *dir_option).err
    assert cli("certificate", "nodes", str(file), *dir_option).text == f"{tmp_path}/tls/node1.crt and node1.key\n"
    error_output = cli("certificate", "nodes", str(file), *dir_option).err
    assert "use --renew" in error_output
    assert "members" not in error_output
    before = (tmp_path / "tls/node1.crt").read_bytes()
    assert cli("certificate", "nodes", str(file), "--renew", *dir_option).status == 0
    assert (tmp_path / "tls/node1.crt").read_bytes() != before
    assert cli("certificate", "client", "lb1.example.net", *dir_option).status == 0
    assert "cannot be used as a certificate file name" in cli("certificate", "client", "../x", *dir_option).err
    assert {path.name: oct(path.stat().st_mode)[-3:] for path in (tmp_path / "tls").glob("*.key")} == {
        "authority.key": "600",
        "node1.key": "600",
        "lb1.example.net.key": "600",
    }
    tls_paths = {key: str(tmp_path / "tls" / name) for key, name in TLS_FILES.items()}
    files = load_config(write_cluster_yaml(tmp_path / "cluster.yaml", **tls_paths))[0].tls.files
    assert files is not None
    assert TlsManager(files, address="127.0.0.1").alarms == ()


def test_only_new_nodes_get_certificates(cli: RunCli, tmp_path: Path) -> None:
    dir_option = ("--dir", str(tmp_path))
    file = write_cluster_yaml(tmp_path / "cluster.yaml")
    cli("certificate", "authority", *dir_option)
    cli("certificate", "nodes", str(file), *dir_option)
    before = (tmp_path / "node1.crt").read_bytes()
    content = yaml.safe_load(file.read_text())
    content["artifact"]["cluster"]["controllers"].append({"address": "127.0.0.2", "port": 35001, "rest": 8001})
    file.write_text(yaml.safe_dump(content))
    assert cli("certificate", "nodes", str(file), *dir_option).text == f"{tmp_path}/node2.crt and node2.key\n"
    assert (tmp_path / "node1.crt").read_bytes() == before


def test_certificate_covers_node_and_additional_addresses(cli: RunCli, tmp_path: Path) -> None:
    dir_option = ("--dir", str(tmp_path))
    file = write_cluster_yaml(tmp_path / "cluster.yaml", "Node1.Example.net")
    cli("certificate", "authority", *dir_option)
    also_options = [word for name in ("all.example.net", "*.Example.org", "192.0.2.1") for word in ("--also", name)]
    assert cli("certificate", "nodes", str(file), *also_options, *dir_option).status == 0
    assert "has a scheme" in cli("certificate", "nodes", str(file), "--also", "https://x", *dir_option).err
    certificate = x509.load_pem_x509_certificate((tmp_path / "node1.crt").read_bytes())
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == ["node1", "node1.example.net", "all.example.net", "*.example.org"]
    assert names.get_values_for_type(x509.IPAddress) == [ip_address("192.0.2.1")]
    config, _ = load_config(write_cluster_yaml(file, **{key: str(tmp_path / name) for key, name in TLS_FILES.items()}))
    assert config.tls.files is not None
    assert TlsManager(config.tls.files, address="node1.example.net").alarms == ()
    (alarm,) = TlsManager(config.tls.files, address="node2.example.net").alarms
    assert "fails verification for node2.example.net: Hostname mismatch" in alarm


TLS_FILES = {"authority": "authority.crt", "certificate": "node1.crt", "key": "node1.key"}


def get_tls_warnings(path: Path) -> list[str]:
    config, _ = load_config(path)
    return [line.partition("artifact.cluster.")[2] for line in check_tls_files(path, config)]


def test_tls_file_problems_are_reported(cli: RunCli, tmp_path: Path) -> None:
    dir_option = ("--dir", str(tmp_path))
    file = write_cluster_yaml(tmp_path / "cluster.yaml")
    cli("certificate", "authority", *dir_option)
    cli("certificate", "nodes", str(file), "--days", "3", *dir_option)
    tls_paths = {key: str(tmp_path / name) for key, name in TLS_FILES.items()}
    assert get_tls_warnings(write_cluster_yaml(file)) == []
    assert "is not encrypted" in get_tls_warnings(write_cluster_yaml(file, "192.0.2.1"))[0]
    assert "the certificate ends in 2 days" in get_tls_warnings(write_cluster_yaml(file, **tls_paths))[0]
    assert "is not valid for '::1'" in get_tls_warnings(write_cluster_yaml(file, "::1", **tls_paths))[0]
    mismatched_config = write_cluster_yaml(file, **{**tls_paths, "key": str(tmp_path / "authority.key")})
    with pytest.raises(ConfigError, match="does not match the key"):
        get_tls_warnings(mismatched_config)
    with pytest.raises(ConfigError, match=r"tls\.key: is missing"):
        load_config(write_cluster_yaml(file, authority=tls_paths["authority"], certificate=tls_paths["certificate"]))


@pytest.mark.root
def test_files_unreadable_by_service_user_are_reported(cli: RunCli, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the warning, files that pass the check as root would make the node exit at its next start."""
    monkeypatch.setattr(external_checks, "SERVICE_USER", "nobody")
    with TemporaryDirectory() as temp_dir:  # pytest's temporary directories are accessible only to root
        directory = Path(temp_dir)
        directory.chmod(0o755)
        dir_option = ("--dir", temp_dir)
        file = write_cluster_yaml(directory / "cluster.yaml")
        cli("certificate", "authority", *dir_option)
        cli("certificate", "nodes", str(file), *dir_option)
        tls_paths = {key: str(directory / name) for key, name in TLS_FILES.items()}
        write_cluster_yaml(file, **tls_paths)
        (warning,) = get_tls_warnings(file)
        key = directory / "node1.key"
        assert f"cannot read {key}: run chgrp" in warning
        shutil.chown(key, group=getpwnam("nobody").pw_gid)
        key.chmod(0o640)
        assert get_tls_warnings(file) == []
        directory.chmod(0o700)
        (warning,) = get_tls_warnings(file)
        assert f"cannot read {' '.join(tls_paths.values())}: run chgrp" in warning
