"""The calls from the tests to the guest. Needs no guest."""

import socket

import pytest

from tests.e2e.guest.machine import GuestLab


def test_late_response_is_not_taken_for_that_of_next_call() -> None:
    host, guest = socket.socketpair()
    with host, guest:
        host.settimeout(0.01)
        lab = GuestLab(host)
        guest.sendall(b'[1, "la')
        with pytest.raises(TimeoutError):
            lab.status("director1")
        guest.sendall(b'te", ""]\n[2, "logs", ""]\n')
        assert lab.reset() == "logs"
