"""Tests the command-line parsers for durations, integers, ports and endpoints."""

from typing import Any

import pytest
import typer

from rocinante.cli.param_types import (
    COUNT_MAX,
    DisplaySeconds,
    duration_parser,
    integer_parser,
    parse_ports,
    resolve_service_port,
)
from tests.support.tools import requires


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("5s", 5),
        ("250ms", 0.25),
        ("1h30m", 5400),
        ("1h 30min", 5400),
        ("2d", 172_800),
        ("1w", 604_800),
        ("0.5", 0.5),
        ("90", 90),
        (" 1.5H ", 5400),
        ("1e2", 100),
        (2.0, 2),
    ],
)
def test_duration_formats_are_parsed(text: str | float, seconds: float) -> None:
    assert duration_parser()(text) == pytest.approx(seconds)


@pytest.mark.parametrize("text", ["0s", "500ms", "2s", "1h30m", "1d", "1d1ms"])
def test_default_duration_uses_command_line_notation(text: str) -> None:
    assert str(DisplaySeconds(duration_parser()(text))) == text


@pytest.mark.parametrize(
    ("parser", "text", "message"),
    [
        (duration_parser(), "soon", "examples: 30s"),
        (duration_parser(), "", "is not a valid duration"),
        (duration_parser(), "5x", "is not a valid duration"),
        (duration_parser(), "5s!", "is not a valid duration"),
        (duration_parser(), "-1", "at least 0"),
        (duration_parser(), "nan", "seconds, got nan"),
        (duration_parser(above_s=0), "0ms", "greater than 0"),
        (duration_parser(max_s=10), "11s", "at most 10 seconds"),
        (duration_parser(max_s=10), "inf", "at most 10 seconds"),
        (integer_parser(), "9" * 23, "is not in the range 0 to"),
        (integer_parser(), "9" * 5000, "is not in the range 0 to"),
        (integer_parser(), "-5", "-5 is not in the range 0 to"),
        (integer_parser(), "1.5", "is not an integer"),
        (integer_parser(0, 255), "0x100", "is not in the range 0 to 255"),
        (parse_ports, "65536", "is not in the range 0 to 65535"),
        (parse_ports, "no-such-service", "separate multiple ports with commas, as in 443,80"),
        (parse_ports, "443,", "is neither a port"),
        (parse_ports, "443 80", "separate multiple ports with commas, as in 443,80"),
    ],
)
def test_invalid_value_error_shows_expected_format(parser: Any, text: str, message: str) -> None:
    with pytest.raises(typer.BadParameter) as caught:
        parser(text)
    assert message in caught.value.message


def test_integers_and_ports_are_parsed() -> None:
    assert [integer_parser()(text) for text in ("0x1F", "1_000", "+7", "5.0", str(COUNT_MAX), 3)] == [
        31,
        1000,
        7,
        5,
        COUNT_MAX,
        3,
    ]
    assert parse_ports("443, 80") == (443, 80)


@requires("/etc/services")
def test_port_name_is_resolved() -> None:
    assert parse_ports("HTTPS") == (443,)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("192.0.2.1:https", "192.0.2.1:443"),
        ("[2001:db8::1]:HTTPS", "[2001:db8::1]:443"),
        ("192.0.2.1:8443", "192.0.2.1:8443"),
        ("192.0.2.0/24", "192.0.2.0/24"),
        ("pool:https", "pool:https"),
        ("2001:db8::a", "2001:db8::a"),
        ("2001:db8::1:https", "2001:db8::1:https"),
    ],
)
@requires("/etc/services")
def test_endpoint_service_name_is_resolved(text: str, expected: str) -> None:
    assert resolve_service_port(text) == expected


def test_endpoint_with_unknown_service_is_rejected() -> None:
    with pytest.raises(typer.BadParameter, match=r"'nonsense' is neither a port number \(0 to 65535\) nor a service"):
        resolve_service_port("192.0.2.1:nonsense")
