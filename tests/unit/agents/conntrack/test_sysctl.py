"""Tests which strict reverse path filters can drop a gateway's packets."""

import socket
from types import SimpleNamespace

import psutil
import pytest

from rocinante.agents.conntrack import sysctl


@pytest.mark.parametrize(
    ("family", "expected"), [(psutil.AF_LINK, []), (socket.AF_INET, ["eth0"]), (socket.AF_INET6, ["eth0"])]
)
def test_strict_rp_filter_matters_only_with_a_second_ip_interface(tmp_path, monkeypatch, family, expected):
    for name, value in {"all": 0, "lo": 1, "eth0": 1, "eth1": 2}.items():
        (directory := tmp_path / "ipv4/conf" / name).mkdir(parents=True)
        (directory / "rp_filter").write_text(f"{value}\n")
    families = {"lo": socket.AF_INET, "eth0": socket.AF_INET, "eth1": family}
    addresses = {name: [SimpleNamespace(family=item)] for name, item in families.items()}
    monkeypatch.setattr(sysctl, "_SYSCTL_DIR", tmp_path / "netfilter")
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: addresses)
    assert sysctl.list_strict_rp_filters() == expected
