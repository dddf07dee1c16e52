"""Finds the parts of a HAProxy configuration that publish session IDs, lose logins or bypass the site's rules."""

import re
import shlex
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import IO, Final, NamedTuple

from rocinante.agents.affinity.proxy_config import haproxy
from rocinante.backends.records import parse_backend_address
from rocinante.backends.settings import ServiceConfig
from rocinante.errors import ConfigError
from rocinante.flows import Backend, FlowError
from rocinante.limits import MIB
from rocinante.ratelimit.redaction import is_secret_name

_CONFIG_BYTES_MAX: Final = 64 * MIB
_PROXIES: Final = ("frontend", "backend", "listen")
_SECTIONS: Final = (
    *_PROXIES,
    *("global", "defaults", "peers", "resolvers", "userlist", "mailers", "cache", "program", "ring", "http-errors"),
    *("log-forward", "fcgi-app", "crt-store", "traces", "acme"),
)
_COOKIE: Final = re.compile(r"(?:re[qs]\.cook|s?cook|cookie|set-cookie)\b(?!_)")
_NAMED_VALUE: Final = re.compile(r"(?:(?:re[qs]\.|s)?f?hdr|urlp|url_param|req\.body_param)\(([^,)]+)")
_VARIABLE: Final = re.compile(r"var\(([^,)]+)")
_ASSIGNMENT: Final = re.compile(r"set-var(?:-fmt)?\(([^,)]+)")
_ADDRESS_LOOKUP: Final = re.compile(r"src,(?:in_table|table_\w+)\(([^,)]+)")
_HASH: Final = re.compile(r",(?:sha1|sha2|digest|hmac|xxh3|xxh32|xxh64|crc32c?|djb2|sdbm|wt6)\b")
_RULES: Final = ("http-request", "http-response", "http-after-response", "tcp-request", "redirect", "filter")


class Line(NamedTuple):
    place: str
    words: list[str]

    def get_value(self, keyword: str) -> str:
        """Returns the word after a keyword, or ""."""
        return next((self.words[index + 1] for index, word in enumerate(self.words[:-1]) if word == keyword), "")


class Section(NamedTuple):
    kind: str
    name: str
    place: str
    lines: list[Line]

    def find(self, *keywords: str) -> list[Line]:
        return [line for line in self.lines if line.words[0] in keywords]

    @property
    def is_in_handover(self) -> bool:
        return any("set-var(txn.rocinante_tag)" in line.words for line in self.lines)


class Findings(NamedTuple):
    problems: list[str]
    warnings: list[str]


def check_site(streams: Iterable[IO[bytes]], services: Collection[ServiceConfig]) -> Findings:
    """Checks the files that HAProxy loads together. Raises ConfigError if they are not its configuration."""
    sections = [section for stream in streams for section in _parse(stream)]
    if not any(section.kind in _PROXIES for section in sections):
        raise ConfigError(["--haproxy: expected a configuration of HAProxy, with a frontend or a backend"])
    findings = Findings([], [])
    _check_keys(sections, findings)
    for service in services:
        name = haproxy.format_backend_name(service)
        if not (cause := haproxy.explain_unsupported(service)):
            _check_service(sections, service, findings)
        elif backend := next((section for section in sections if section.name == name), None):
            findings.problems.append(f"{backend.place}: {service.name} uses {service.protocol}, {cause}")
    return findings


def _parse(stream: IO[bytes]) -> list[Section]:
    return _parse_text(str(getattr(stream, "name", "-")), stream.read(_CONFIG_BYTES_MAX).decode(errors="replace"))


def _parse_text(file: str, text: str) -> list[Section]:
    sections: list[Section] = []
    for number, line in enumerate(text.split("\n"), 1):
        place = f"{file}:{number}"
        try:
            words = shlex.split(line, comments=True)
        except ValueError as error:
            raise ConfigError([f"{place}: {str(error).lower()}"]) from None
        if words and words[0] in _SECTIONS:
            sections.append(Section(words[0], "".join(words[1:2]), place, []))
        elif words and sections:
            sections[-1].lines.append(Line(place, words))
    return sections


def _check_keys(sections: Sequence[Section], findings: Findings) -> None:
    lines = [line for section in sections for line in section.lines]
    tables = _list_shared_tables(sections)
    variables = _find_secret_variables(lines)
    has_ipv6 = any(
        line.words[0] == "bind" and re.search(r"ipv6@|::|(?::\w+){3}", line.get_value("bind")) for line in lines
    )
    for section in sections:
        for line, key, name in _list_keys(section):
            if (table := tables.get(name)) is None:
                continue
            if _is_secret(key, variables):
                (findings.warnings if section.is_in_handover else findings.problems).append(
                    f"{line.place}: {key} shares raw session IDs, with which any reader of the cluster can log in: "
                    f"use {key},sha1,hex, or the backend of `rocinante proxy config haproxy` (docs/haproxy.md)"
                )
            elif key == "src" and table.get_value("type") == "ip" and has_ipv6:
                findings.problems.append(f"{table.place}: `type ip` ignores the IPv6 clients: use `type ipv6`")
        rules = {line.words[1]: line for line in section.find("stick") if len(line.words) > 2}
        if rules.keys() == {"match", "store-response"} and not (section.find("cookie") or section.is_in_handover):
            findings.problems.append(
                f"{rules['match'].place}: a user whose server is gone gets no new entry, and cannot log in again: "
                "replace `stick match` with `stick on`"
            )


def _list_shared_tables(sections: Iterable[Section]) -> dict[str, Line]:
    tables: dict[str, Line] = {}
    for section in sections:
        if section.kind == "peers":
            tables |= {f"{section.name}/{line.get_value('table')}": line for line in section.find("table")}
        tables.update((section.name, line) for line in section.find("stick-table") if line.get_value("peers"))
    return tables


def _list_keys(section: Section) -> Iterator[tuple[Line, str, str]]:
    """Yields the rules that use a stick table, each with the expression of its key and the table's name."""
    for line in section.lines:
        table = line.get_value("table") or section.name
        if line.words[0] == "stick":
            yield line, "".join(line.words[2:3]), table
        for word in line.words:
            if word.startswith("track-sc"):
                yield line, line.get_value(word), table
            elif match := _ADDRESS_LOOKUP.match(word):
                yield line, "src", match[1]


def _find_secret_variables(lines: Iterable[Line]) -> set[str]:
    variables: set[str] = set()
    for line in lines:
        for word in line.words:
            if match := _ASSIGNMENT.match(word):
                value = line.get_value(word)
                if any(_is_secret(sample, variables) for sample in re.findall(r"%\[([^]]*)", value) or [value]):
                    variables.add(match[1])
    return variables


def _is_secret(expression: str, variables: Collection[str]) -> bool:
    if _HASH.search(expression):
        return False
    if match := _NAMED_VALUE.match(expression):
        return is_secret_name(match[1].encode())
    if match := _VARIABLE.match(expression):
        return match[1] in variables
    return bool(_COOKIE.match(expression))


def _check_service(sections: Sequence[Section], service: ServiceConfig, findings: Findings) -> None:
    name = haproxy.format_backend_name(service)
    backend = next((section for section in sections if section.name == name), None)
    selections = [line for section in sections for line in section.find("use_backend", "default_backend")]
    is_selected = any(line.words[1:2] == [name] or "%[" in "".join(line.words[1:2]) for line in selections)
    if backend is None:
        if uses := [line for line in selections if line.words[1:2] == [name]]:
            findings.problems.append(f"{uses[0].place}: {name} is missing: add --haproxy for the generated file")
        else:
            findings.warnings.append(f"no file has the backend {name} of `rocinante proxy config haproxy`")
        return
    expected = _parse_text("", haproxy.render_backends([service], {service.name: _list_remote_backends(backend)}))
    if _describe(sections, name) != _describe(expected, name):
        findings.problems.append(f"{backend.place}: {name} differs from the services file: generate it again")
    if not is_selected:
        findings.problems.append(f"{backend.place}: no frontend uses {name}: add `default_backend {name}`")
    addresses = {str(item.address) for item in service.backends}
    for section in sections:
        if not section.name.startswith("rocinante_") and addresses & _list_addresses(section):
            _check_own_backend(section, name, findings)


def _describe(sections: Iterable[Section], name: str) -> list[list[str]]:
    """Returns the lines of a backend and of its checks, without the local addresses, which a site may have changed."""
    lines = (line for section in sections if section.name in (name, f"{name}:checks") for line in section.lines)
    return [line.words for line in lines if {"agent-port", "server-state-file-name", "addr"}.isdisjoint(line.words)]


def _list_remote_backends(backend: Section) -> list[Backend]:
    with suppress(FlowError):
        return [parse_backend_address(line.words[2]) for line in backend.find("server") if "backup" in line.words[3:]]
    return []


def _list_addresses(section: Section) -> set[str]:
    return {"".join(line.words[2:3]) for line in section.find("server")}


def _check_own_backend(section: Section, name: str, findings: Findings) -> None:
    """During a handover, users certainly bypass these rules. Otherwise the backend may serve other requests."""
    own_rules = [line for line in section.find(*_RULES) if "txn.rocinante_" not in " ".join(line.words)]
    (findings.problems if section.is_in_handover else findings.warnings).extend(
        f"{line.place}: this {line.words[0]} does not apply to the users of {name}: move it to the frontend"
        for line in own_rules
    )
