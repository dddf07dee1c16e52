"""Runs the script that sizes the conntrack table, in a directory that stands for a host."""

import subprocess

import pytest

from tests.support.tools import ROOT

DEFAULTS = (262_144, 262_144)
GIB_KIB = 1 << 20


def size_table(root, memory_gib, limits=DEFAULTS, config=""):
    """Returns nf_conntrack_max and nf_conntrack_buckets."""
    sysctls = [root / f"proc/sys/net/netfilter/nf_conntrack_{name}" for name in ("max", "buckets")]
    program = root / "lib/systemd/systemd-sysctl"
    files = dict(zip(sysctls, limits, strict=True))
    files |= {root / "proc/meminfo": f"MemTotal:    {memory_gib * GIB_KIB} kB\nMemFree: 1 kB"}
    files |= {program: f"#!/bin/sh\ncat <<END\n# /etc/sysctl.d/own.conf\n{config}\nEND"}
    for path, content in files.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{content}\n")
    program.chmod(0o755)
    subprocess.run([ROOT / "systemd/size-conntrack-table", root], check=True)
    return tuple(int(path.read_text()) for path in sysctls)


@pytest.mark.parametrize(
    ("memory_gib", "limits", "expected"),
    [
        (1, (8_192, 8_192), (196_608, 49_152)),
        (1, DEFAULTS, DEFAULTS),
        (8, DEFAULTS, (1_638_400, 409_600)),
        (512, DEFAULTS, (4_194_304, 1_048_576)),
        (8, (3_000_000, 262_144), (3_000_000, 750_000)),
        (8, (2_000_000_000, 262_144), (2_000_000_000, 1_048_576)),
        (8, (262_144, 2_000_000), (1_638_400, 2_000_000)),
        (8, (0, 262_144), (0, 262_144)),
    ],
)
def test_limits_follow_the_memory_and_are_never_lowered(tmp_path, memory_gib, limits, expected):
    assert size_table(tmp_path, memory_gib, limits) == expected


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        ("net.netfilter.nf_conntrack_max = 100000", DEFAULTS),
        ("net.nf_conntrack_max=9\n-net/netfilter/nf_conntrack_max = 2000000", (2_000_000, 500_000)),
        ("net.nf_conntrack_max=300000", (300_000, 262_144)),
        ("net.netfilter.nf_conntrack_buckets = 262144", (1_638_400, 262_144)),
        ("# net.netfilter.nf_conntrack_max = 1\nnet.netfilter.nf_conntrack_expect_max = 1", (1_638_400, 409_600)),
    ],
)
def test_operator_s_value_replaces_the_computed_one(tmp_path, config, expected):
    assert size_table(tmp_path, 8, config=config) == expected


def test_container_leaves_the_limits_to_its_host(tmp_path):
    (tmp_path / "run/systemd").mkdir(parents=True)
    (tmp_path / "run/systemd/container").write_text("lxc\n")
    assert size_table(tmp_path, 8) == DEFAULTS
