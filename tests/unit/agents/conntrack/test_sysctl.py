"""Tests which kernel settings of a gateway are reported."""

import re
import socket
from types import SimpleNamespace

import psutil
import pytest

from rocinante.agents.conntrack import sysctl
from tests.support.doc_examples import read_example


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


def test_default_timeout_of_half_closed_connections_is_reported_until_the_manual_is_followed(tmp_path, monkeypatch):
    monkeypatch.setattr(sysctl, "_SYSCTL_DIR", tmp_path)
    (tmp_path / "nf_conntrack_tcp_timeout_close_wait").write_text("60\n")
    (warning,) = sysctl.check_sysctls()
    settings = dict(re.findall(r"(?m)^net\.netfilter\.(\w+) = (\d+)", read_example("gateway/sysctl.conf")))
    remedy = dict(re.findall(r"net\.netfilter\.(\w+)=(\d+)", warning))
    assert len(remedy) == 2
    assert remedy.items() <= settings.items()
    for name, value in settings.items():
        (tmp_path / name).write_text(value)
    assert not sysctl.check_sysctls()
