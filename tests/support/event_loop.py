"""Lets pytest run a test that is a coroutine function."""

import asyncio
from functools import wraps


def on_event_loop(test):
    @wraps(test)
    def run(**fixtures):
        asyncio.run(test(**fixtures))

    return run
