"""Generates the reference of `services.yaml`. The descriptions are those of `rocinante proxy check --help`."""

import re
from collections.abc import Iterator
from typing import Final

from rocinante.cli.services_file import SERVICES_HELP
from tests.tools.reference.markdown import escape, table

_BALANCERS: Final = {
    "all": ("protocol", "listen", "backends", "ttl", "check", "moveAfter", "removal", "forgetAfter", "failover"),
    "proxies": ("cookie", "issued", "learned", "cookieAttributes", "tls", "proxyProtocol", "remoteProxy", "mirror"),
    "proxies, gateways": ("extraPorts", "networks"),
    "gateways": ("balance",),
}
_SETTING: Final = re.compile(r"(`(\w+)`(?: or `\w+`)?): (.+)")


def render_services() -> Iterator[str]:
    balancers = {key: kinds for kinds, keys in _BALANCERS.items() for key in keys}
    introduction, *settings, conclusion = (" ".join(text.split()) for text in SERVICES_HELP.split("\n\n"))
    rows = []
    for text in settings:
        match = _SETTING.fullmatch(text)
        assert match, text
        rows.append((match[1], balancers[match[2]], escape(match[3])))
    yield "## `services.yaml`"
    yield (
        "This file describes the services of a proxy ([nginx](../sessions.md), Envoy or Caddy), a\n"
        "[gateway](../tcp-udp.md#balance-services) or an [IPVS director](../ipvs.md#follow-drains-and-health).\n"
        "Gateways and directors serve only `tcp` and `udp`. A director uses `ttl` as its persistence timeout."
    )
    yield escape(introduction)
    yield table(("Setting", "Balancers", "Description"), rows)
    yield "[Check the backends](../services.md#check-the-backends) has the defaults of the settings under `check`."
    yield escape(conclusion)
