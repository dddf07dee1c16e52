"""Whatever `config check` accepts, a node with existing data starts with."""

import shutil
from dataclasses import fields, is_dataclass
from enum import Enum
from pathlib import Path

import pytest
import yaml

from rocinante.config import ClusterConfig
from rocinante.config.parsers import OPTION_METADATA_KEY
from tests.integration.node.helpers import reload_config, run_cli
from tests.support.cluster import Cluster, allow_anonymous, free_ports

pytestmark = pytest.mark.slow


def list_values(spec, default):
    if isinstance(default, Enum):
        return [member.value for member in type(default) if member is not default]
    if isinstance(default, bool):
        return [not default]
    if isinstance(default, int):
        return [spec.minimum, spec.maximum]
    if isinstance(default, Path):
        return ["/proc/missing/file", "/proc"]
    if isinstance(default, str | tuple):
        return ["other"]
    return [{"udp": 1}]


def list_changes():
    for section in fields(ClusterConfig):
        for field in fields(section.default) if is_dataclass(section.default) else ():
            spec = field.metadata[OPTION_METADATA_KEY]
            for value in list_values(spec, field.default):
                yield pytest.param(section.name, spec.key, value, id=f"{section.name}.{spec.key}={value}")


@pytest.fixture(scope="module")
def stopped(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("check"), 1) as cluster:
        cluster.options["storage"] = {"dataDir": str(cluster.directory)}
        cluster.write_config(cluster.config)
        cluster.nodes[1].data = cluster.directory / "test-node1"
        cluster.start()
        cluster.put(1, "key", "kept")
        cluster.stop(1)
        shutil.copytree(cluster.nodes[1].data, cluster.directory / "saved" / "data")
        yield cluster


@pytest.fixture
def cluster(stopped):
    yield stopped
    if stopped.nodes[1].running:
        stopped.kill(1)
    stopped.write_config(stopped.config)
    shutil.rmtree(stopped.nodes[1].data)
    shutil.copytree(stopped.directory / "saved" / "data", stopped.nodes[1].data)


def check_change(cluster, change):
    document = yaml.safe_load(cluster.config.read_text())
    change(document["artifact"]["cluster"])
    cluster.config.write_text(yaml.safe_dump(document))
    return run_cli("config", "check", str(cluster.config))


@pytest.mark.parametrize(("section", "key", "value"), list(list_changes()))
def test_node_starts_with_every_accepted_option(cluster, section, key, value):
    result = check_change(cluster, lambda options: options.setdefault(section, {}).update({key: value}))
    assert result.returncode in (0, 2), result.stderr
    if result.returncode == 0:
        cluster.start(wait=False)
        cluster.wait_until(lambda: cluster.nodes[1].status(), "the node serves its status")


def listen_on(options, address):
    options["auth"] = allow_anonymous(Path(options["storage"]["dataDir"]))
    options["controllers"][0]["listen"] = address


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        (lambda options: options.update(datacenter="fra"), "belongs to datacenter dc1"),
        (lambda options: options.update(name="other"), "would start empty"),
        (lambda options: listen_on(options, "192.0.2.77"), "is not on this host"),
        (lambda options: options["storage"].update(dataDir=__file__), "is not a directory"),
        (lambda options: options["controllers"][0].update(port=free_ports(1)[0]), "address and port cannot change"),
    ],
)
def test_change_that_would_stop_or_empty_the_node_is_refused(cluster, change, cause):
    result = check_change(cluster, change)
    assert result.returncode == 2
    assert cause in " ".join(result.stderr.split())


def test_renamed_node_is_accepted_and_its_data_is_not_moved(cluster):
    assert check_change(cluster, lambda options: options["controllers"][0].update(name="other")).returncode == 0
    assert cluster.nodes[1].data.exists()


def test_reload_refuses_another_datacenter(cluster):
    cluster.start()
    check_change(cluster, lambda options: options.update(datacenter="fra"))
    reload_config(cluster, 1, "the data belongs to the cluster test in dc1")
