"""Executes a program that is killed when its parent dies: `python pdeathsig.py PARENT-PID DESCRIPTOR PROGRAM
ARGUMENT…`.

The kernel sends the program SIGKILL when the thread that started it exits (PR_SET_PDEATHSIG, prctl(2)), even after
`kill -9`. SIGKILL is used because a stopped process (SIGSTOP) acts on no other signal, and nodes are designed to
recover from it. The setting is preserved across `execve`. This file runs as a script with `-I -S`, so it imports
nothing from Rocinante and starts in 10 ms."""

import ctypes
import os
import signal
import sys

PR_SET_PDEATHSIG = 1


def main() -> None:
    parent, descriptor, *command = sys.argv[1:]
    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0) != 0:
        raise SystemExit(f"prctl: {os.strerror(ctypes.get_errno())}")
    # The parent may have died before the setting took effect.
    if os.getppid() != int(parent):
        raise SystemExit("the parent process has already exited")
    os.set_inheritable(int(descriptor), False)  # closing it on exec tells the parent that the setting is in effect
    os.execv(command[0], command)


if __name__ == "__main__":
    main()
