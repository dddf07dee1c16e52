"""Lets a test's own threads use the hosts of a lab."""

import ctypes
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from rocinante.tools.netns.network import NETNS_DIR, NamespaceHost


@contextmanager
def enter_namespace(host: NamespaceHost) -> Iterator[None]:
    """Moves this thread into a host's network namespace. Its new sockets, threads and processes stay there."""

    def switch(descriptor: int) -> None:
        if ctypes.CDLL(None, use_errno=True).setns(descriptor, 0):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))

    with Path("/proc/thread-self/ns/net").open() as previous, (NETNS_DIR / host.namespace).open() as target:
        switch(target.fileno())
        try:
            yield
        finally:
            switch(previous.fileno())
