"""The asyncio client's API for the application's backends."""

from rocinante.client.aio.bridge import (
    AsyncContextWrapper,
    AsyncWrapper,
    wrap_blocking,
    wrap_factory,
    wrap_nonblocking,
)
from rocinante.client.backends import api as backends
from rocinante.client.backends import tracker


class BackendTracker(AsyncContextWrapper):
    """Asynchronous version of `rocinante.client.BackendTracker`. Lookups are local and need no `await`."""

    get_plan = wrap_nonblocking(tracker.BackendTracker.get_plan)
    gets_new_sessions = wrap_nonblocking(tracker.BackendTracker.gets_new_sessions)
    keeps_sessions = wrap_nonblocking(tracker.BackendTracker.keeps_sessions)
    set_session_count = wrap_nonblocking(tracker.BackendTracker.set_session_count)
    report_health = wrap_nonblocking(tracker.BackendTracker.report_health)
    connection = wrap_nonblocking(tracker.BackendTracker.connection)
    set_backends = wrap_nonblocking(tracker.BackendTracker.set_backends)
    wait = wrap_blocking(tracker.BackendTracker.wait)
    close = wrap_blocking(tracker.BackendTracker.close)


class AsyncBackends(AsyncWrapper):
    """Asynchronous API for the application's backends (`client.backends`)."""

    list = wrap_blocking(backends.BackendClient.list)
    set_state = wrap_blocking(backends.BackendClient.set_state)
    change_states = wrap_blocking(backends.BackendClient.change_states)
    check_failover = wrap_blocking(backends.BackendClient.check_failover)
    move_traffic = wrap_blocking(backends.BackendClient.move_traffic)
    forget = wrap_blocking(backends.BackendClient.forget)
    track = wrap_factory(BackendTracker, backends.BackendClient.track)
