"""Merges the callers that `rocinante_secure` generates with those of a node's access file.

An agent uses its previous token and services until its own turn in a run. A node therefore first *widens* its callers
to the union of the installed and the generated ones, and gets exactly the generated ones after the last agent."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import yaml

from .access import to_strings
from .variables import to_plain

PREFIX: Final = "ansible-"
"""Begins the name of each generated caller."""
_PERMISSIONS_MAX: Final = 100
_TOKENS_MAX: Final = 8
"""These two are the limits of a caller in the access file."""

Caller = dict[str, Any]


def build_caller(name: str, hashes: Iterable[str], permissions: Iterable[str]) -> Caller:
    may = sorted(set(permissions))
    if len(may) > _PERMISSIONS_MAX:
        may = sorted({"sessions: write" if item.startswith("sessions:") else item for item in may})
    return {"name": name, "token": list(dict.fromkeys(hashes))[:_TOKENS_MAX], "may": may}


def parse_callers(text: object) -> list[Caller]:
    """Returns the callers of an access file, or none if it is missing or damaged."""
    with suppress(yaml.YAMLError, LookupError, TypeError, ValueError):
        return [dict(caller) for caller in yaml.safe_load(to_plain(text) or "")["callers"]]
    return []


def is_generated(caller: Mapping[str, Any]) -> bool:
    return str(caller.get("name")).startswith(PREFIX)


def index_generated(text: object) -> dict[str, Caller]:
    return {caller["name"]: caller for caller in parse_callers(text) if is_generated(caller)}


def merge_callers(generated: Sequence[Caller], text: object, step: str) -> list[Caller]:
    """Returns the generated callers that a node with this access file gets in a step:

    widen    keeps the installed callers and permissions
    accept   also keeps their tokens, for a rotation
    revoke   ends a rotation. The agents still have their services, so their callers keep their permissions
    narrow   keeps nothing"""
    installed = {} if step == "narrow" else index_generated(text)
    merged = {} if step == "revoke" else dict(installed)
    for caller in to_plain(generated):
        old = installed.get(caller["name"], {})
        hashes = caller["token"] + (to_strings(old.get("token")) if step == "accept" else [])
        merged[caller["name"]] = build_caller(caller["name"], hashes, caller["may"] + to_strings(old.get("may")))
    return [merged[name] for name in sorted(merged)]


def update_callers(generated: Sequence[Caller], text: object, step: str) -> list[Caller]:
    """Returns all callers of the access file after a step."""
    return [caller for caller in parse_callers(text) if not is_generated(caller)] + merge_callers(generated, text, step)


def changes_callers(generated: Sequence[Caller], text: object, step: str) -> bool:
    return merge_callers(generated, text, step) != list(index_generated(text).values())


def list_outdated_tokens(generated: Sequence[Caller], text: object) -> list[str]:
    """Returns the names of the generated tokens for which the node has another one."""
    installed = index_generated(text)
    return [
        caller["name"].removeprefix(PREFIX)
        for caller in to_plain(generated)
        if caller["name"] in installed and caller["token"][0] not in to_strings(installed[caller["name"]].get("token"))
    ]
