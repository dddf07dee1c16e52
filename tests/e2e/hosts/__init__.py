"""Test hosts that run systemd as PID 1 and sshd, connected by a virtual network. The entry point is the `lab`
module."""
