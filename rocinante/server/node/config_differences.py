"""Finds what is outdated in a node's files, by comparing its report with its peers' (`config_reports.py`).

Each node judges only itself, against the largest group of nodes that agree. A result's code is its alert's kind."""

from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from typing import Final

from rocinante.coded_text import CodedText
from rocinante.server.auth.majority import Grants
from rocinante.server.node.config_reports import ConfigReport

_NAMES_MAX: Final = 5


def find_config_problems(
    name: str, reports: Mapping[str, ConfigReport], voters: Mapping[int, str]
) -> Iterator[CodedText]:
    """Yields the problems of the node `name`. `reports` has its own and those of the connected members, by name."""
    own = reports[name]
    if omitted := own.omits(voters):
        names = _list_names(voters[voter] for voter in omitted)
        yield CodedText("controllers-outdated", f"the `controllers` in the YAML of {name} lack the voter {names}")
    if all(report.digest == own.digest for report in reports.values()):
        return
    if others := _find_opponents(name, reports, lambda report: frozenset(report.options.items())):
        options = reports[others[0]].options
        # Another release may have other options.
        if keys := [key for key, value in own.options.items() if options.get(key, value) != value]:
            text = f"the YAML of {name} differs from that of {_list_names(others)} in {_list_names(keys)}"
            yield CodedText("yaml-differs", text)
    if others := _find_opponents(name, reports, _summarize_secret):
        own_tokens, other_tokens = (
            _select_grants(reports[each].grants, of_callers=False) for each in (name, others[0])
        )
        part = "CAs, or in the order of its entries" if own_tokens == other_tokens else "tokens"
        text = f"the secret or token file of {name} differs from that of {_list_names(others)} in its {part}"
        yield CodedText("secret-differs", text)
    if others := _find_opponents(name, reports, lambda report: _select_grants(report.grants, of_callers=True)):
        difference = _describe_callers(own.grants, reports[others[0]].grants)
        yield CodedText(
            "access-differs", f"the access file of {name} differs from that of {_list_names(others)}: {difference}"
        )


def _find_opponents(
    name: str, reports: Mapping[str, ConfigReport], get_part: Callable[[ConfigReport], Hashable]
) -> list[str]:
    """Returns the largest group of nodes that agree on a part, unless `name` is in it. The first name breaks a tie."""
    groups: dict[Hashable, list[str]] = {}
    for member, report in sorted(reports.items()):
        groups.setdefault(get_part(report), []).append(member)
    largest = max(groups.values(), key=len)
    return [] if name in largest else largest


def _summarize_secret(report: ConfigReport) -> Hashable:
    return report.authorities, _select_grants(report.grants, of_callers=False)


def _select_grants(grants: Grants, *, of_callers: bool) -> Hashable:
    return frozenset(item for item in grants.items() if bool(item[1].caller) == of_callers)


def _describe_callers(own: Grants, other: Grants) -> str:
    own_names = {grant.caller for grant in own.values()} - {""}
    other_names = {grant.caller for grant in other.values()} - {""}
    changed = {grant.caller for _, grant in own.items() ^ other.items()} & own_names & other_names
    parts = (
        ("only it lists", own_names - other_names),
        ("it lacks", other_names - own_names),
        ("it differs in", changed),
    )
    return "; ".join(f"{label} {_list_names(names)}" for label, names in parts if names)


def _list_names(names: Iterable[str]) -> str:
    ordered = sorted(names)
    more = f" and {len(ordered) - _NAMES_MAX} more" if len(ordered) > _NAMES_MAX else ""
    return ", ".join(ordered[:_NAMES_MAX]) + more
