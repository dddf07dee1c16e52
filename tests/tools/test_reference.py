"""Checks that the committed reference is complete, against the API surface that the compatibility tests collect.

`make verify` checks that the pages are up to date, and tests/integration/rest/test_real_node.py compares the metrics of
a running node."""

import re
from pathlib import Path

import pytest

from rocinante.client import Client
from rocinante.config import load_config
from rocinante.config.model import ClusterConfig
from tests.compatibility.surface import Surface, collect_surface
from tests.support.ports import free_ports
from tests.tools.reference.examples import copy_examples
from tests.tools.reference.markdown import REFERENCE_DIR, ROOT
from tests.tools.reference.metrics import read_documented_metrics

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def surface() -> Surface:
    return collect_surface(ROOT)


def read_sections(page: str) -> dict[str, str]:
    """Returns the text below each heading of a page, by the heading without backticks."""
    _, *parts = re.split(r"^##+ (.+)$", (REFERENCE_DIR / page).read_text(), flags=re.M)
    return {heading.replace("`", ""): text for heading, text in zip(parts[::2], parts[1::2], strict=True)}


def test_every_command_and_option_is_in_reference(surface: Surface) -> None:
    sections = read_sections("cli.md")
    sections["rocinante"] = sections["Global options"]
    assert not surface["commands"].keys() - sections.keys()
    for command, names in surface["commands"].items():
        options = re.findall(r"^\| `(.*?)`", sections[command] + sections["Global options"], re.M)
        options += re.findall(r"^\[Common options\]\S+ (.*)", sections[command], re.M)
        documented = set(re.findall(r"-[\w-]+", " ".join(options)))
        assert not {name for name in names if name.startswith("-")} - documented, command


def test_every_route_and_parameter_is_in_reference(surface: Surface) -> None:
    sections = read_sections("rest.md")
    for path, methods in surface["routes"].items():
        for method, parameters in methods.items():
            text = sections[f"{method.upper()} {path}"]
            assert not [name for name in parameters if f"`{name}`" not in text], (method, path)


def test_every_setting_is_in_reference(surface: Surface) -> None:
    from tests.tools.reference.configuration import collect_options  # griffe is slow to import

    sections = read_sections("configuration.md")
    documented = set(sections)
    for title, text in sections.items():
        prefix = "" if title in ("artifact", "cluster") else f"{title}."
        documented |= {prefix + key for key in re.findall(r"^\| `(\w+)`", text, re.M)}
    in_example = {re.sub(r"^\.(artifact\.(cluster\.)?)?|\[\]", "", path) for path in surface["settings"]}
    declared = dict(collect_options(ClusterConfig))
    assert not {*in_example, *declared, "controllers.listen", "controllers.wwwroot"} - documented


def test_every_service_setting_is_in_reference() -> None:
    from rocinante.agents.services.config import _SERVICE_KEYS

    cells = re.findall(r"^\| (`.+?) \|", read_sections("configuration.md")["services.yaml"], re.M)
    assert sorted(re.findall(r"`(\w+)`", " ".join(cells))) == sorted(_SERVICE_KEYS)


def test_every_setting_has_description() -> None:
    rows = re.findall(r"^\| `(\w+)` \|(.*)$", (REFERENCE_DIR / "configuration.md").read_text(), re.M)
    assert len(rows) > 60
    # The last cell is the default if a table has no description at all.
    assert not [name for name, cells in rows if len(cells.split("|")[-2].split()) < 2]


def test_minimal_configuration_is_valid(tmp_path: Path) -> None:
    (text,) = re.findall(r"```yaml\n(.*?)```", (REFERENCE_DIR / "configuration.md").read_text(), re.S)
    (tmp_path / "cluster.yaml").write_text(text)
    config, warnings = load_config(tmp_path / "cluster.yaml")
    assert len(config.controllers) == 3
    assert not warnings


def test_every_agent_metric_is_in_reference(surface: Surface) -> None:
    documented = read_documented_metrics("Agents")
    assert documented == surface["agent metrics"]
    exporters = {command.split()[-1] for command, options in surface["commands"].items() if "--metrics" in options}
    # With --services, the conntrack and IPVS agents export one common family besides their own.
    assert {name.split("_")[1] for name in documented} == exporters | {"balancing"}


def test_every_client_metric_is_in_reference() -> None:
    (unused_port,) = free_ports(1)
    with Client(f"127.0.0.1:{unused_port}") as client, client.flows.affinity(mirror=False) as affinity:
        exported = client.flows.writer().metrics() | affinity.stats.metrics()
    assert read_documented_metrics("Python client").keys() == exported.keys()


def test_every_grpc_method_and_field_is_in_reference(surface: Surface) -> None:
    sections = read_sections("grpc.md")
    for full_name, fields in surface["messages"].items():
        name = full_name.removeprefix("rocinante.v1.")
        if name == full_name or re.search(r"\.\w+Entry$", name):  # etcd's, or the entry of a map
            continue
        if "/" in name:
            assert name.replace("/", ".") in sections
        else:
            assert set(re.findall(r"^\| `(\w+)`", sections[f"{name} type"], re.M)) == set(fields), name


def test_every_client_method_is_in_reference(surface: Surface) -> None:
    sections = read_sections("python.md")
    methods = {name.replace("Client.", "client.") for name in surface["client"]}
    internal = {f"client.limits.{name}" for name in ("after_fork", "credit", "decide", "finish", "now_ms", "refused")}
    assert methods - sections.keys() == internal
    assert not {"Connection", "RestTransport", "seconds_of"} & sections.keys()


def test_copy_examples_replaces_only_blocks_with_a_source(tmp_path: Path) -> None:
    (tmp_path / "example.yaml").write_text("a: \\1\n\nb: 2\n")
    page = "1. Write:\n\n   ```yaml source=example.yaml\n%s   ```\n\n```yaml\nown: text\n```\n"
    expected = page % "   a: \\1\n\n   b: 2\n"
    for content in ("", "   outdated: true\n"):
        assert copy_examples(page % content, tmp_path) == expected
    assert copy_examples(expected, tmp_path) == expected
