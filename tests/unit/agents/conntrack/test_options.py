"""Tests the options that the conntrack agent refuses."""

import pytest

from rocinante.cli.main import run


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ("1s --install=always", "could reach another gateway"),
        ("1s --services=file", "could reach another gateway"),
        ("1s --virtual-address=192.0.2.1 --hold=35", "--hold"),
        ("11s", "at most 10"),
        ("soon", "not a valid duration"),
    ],
)
def test_unusable_sync_delay_is_refused(capsys, options, cause):
    assert run(["agent", "conntrack", "--sync-delay", *options.split()]) == 2
    assert cause in capsys.readouterr().err
