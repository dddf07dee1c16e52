"""Tests the command-line parsers for durations, integers, ports and endpoints."""

from __future__ import annotations

from typing import Any

import pytest
import typer

from rocinante.cli.param_types import COUNT_MAX, Seconds, duration, endpoint, ports, whole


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
def test_durations(text: str | float, seconds: float) -> None:
    assert duration()(text) == pytest.approx(seconds)


@pytest.mark.parametrize("text", ["0s", "500ms", "2s", "1h30m", "1d", "1d1ms"])
def test_a_default_is_shown_as_people_write_it(text: str) -> None:
    assert str(Seconds(duration()(text))) == text


@pytest.mark.parametrize(
    ("parser", "text", "says"),
    [
        (duration(), "soon", "examples: 30s"),
        (duration(), "", "is not a valid duration"),
        (duration(), "5x", "is not a valid duration"),
        (duration(), "5s!", "is not a valid duration"),
        (duration(), "-1", "at least 0"),
        (duration(), "nan", "seconds, got nan"),
        (duration(above_s=0), "0ms", "greater than 0"),
        (duration(most_s=10), "11s", "at most 10 seconds"),
        (duration(most_s=10), "inf", "at most 10 seconds"),
        (whole(), "9" * 23, "is not in the range 0 to"),
        (whole(), "9" * 5000, "is not in the range 0 to"),
        (whole(), "-5", "-5 is not in the range 0 to"),
        (whole(), "1.5", "is not an integer"),
        (whole(0, 255), "0x100", "is not in the range 0 to 255"),
        (ports, "65536", "is not in the range 0 to 65535"),
        (ports, "no-such-service", "separate multiple ports with commas, as in 443,80"),
        (ports, "443,", "is neither a port"),
        (ports, "443 80", "separate multiple ports with commas, as in 443,80"),
    ],
)
def test_what_is_none_names_the_right_form(parser: Any, text: str, says: str) -> None:
    with pytest.raises(typer.BadParameter) as caught:
        parser(text)
    assert says in caught.value.message


def test_numbers_and_ports() -> None:
    assert [whole()(text) for text in ("0x1F", "1_000", "+7", "5.0", str(COUNT_MAX), 3)] == [
        31,
        1000,
        7,
        5,
        COUNT_MAX,
        3,
    ]
    assert ports("443, 80") == (443, 80)
    assert ports("HTTPS") == (443,)


@pytest.mark.parametrize(
    ("text", "meant"),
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
def test_an_endpoint_may_name_a_service(text: str, meant: str) -> None:
    assert endpoint(text) == meant


def test_an_endpoint_with_an_unknown_service() -> None:
    with pytest.raises(typer.BadParameter, match=r"'nonsense' is neither a port number \(0 to 65535\) nor a service"):
        endpoint("192.0.2.1:nonsense")
