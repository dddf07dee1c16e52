"""Calls the application's health check for each backend, and interprets its result."""

import asyncio
import errno
import inspect
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from typing import Final

from rocinante.backends.backend_record import LOCAL_ERRNOS, PASSED, CheckOutcome, CheckResult
from rocinante.client.blocking_primitives import wait_for_result
from rocinante.flows import Backend

HealthCheck = Callable[[Backend], object]
_CAUSE_CHARACTERS_MAX: Final = 80
_CHAINED_ERRORS_MAX: Final = 8


class CheckRounds:
    """Runs the checks of a round concurrently, each in a thread. `loop` runs the coroutines that `check` returns."""

    def __init__(self, check: HealthCheck, timeout_s: float, loop: asyncio.AbstractEventLoop | None) -> None:
        self._check = check
        self._timeout_s = timeout_s
        self._loop = loop
        self._checks: dict[Backend, Future[CheckResult]] = {}
        self._in_loop: set[Backend] = set()

    def run_round(self, backends: Iterable[Backend]) -> dict[Backend, CheckResult]:
        """Checks the backends. A thread cannot be canceled, so a check that hangs fails each round until it ends."""
        hanging = {backend: future for backend, future in self._checks.items() if not future.done()}
        self._in_loop = set()
        self._checks = {backend: hanging.get(backend) or self._start(backend) for backend in backends}
        deadline_s = time.monotonic() + self._timeout_s
        results = {}
        for backend, future in self._checks.items():
            with suppress(TimeoutError):
                wait_for_result(future, max(deadline_s - time.monotonic(), 0.0))
            # A coroutine has its own timeout. If it is late, its event loop is busy, which is no fault of the backend.
            has_result = future.done() or backend in self._in_loop
            results[backend] = wait_for_result(future) if has_result else self._judge_error(TimeoutError())
        return results

    def _start(self, backend: Backend) -> Future[CheckResult]:
        future: Future[CheckResult] = Future()
        threading.Thread(target=self._run, args=(backend, future), name="backend-check", daemon=True).start()
        return future

    def _run(self, backend: Backend, future: Future[CheckResult]) -> None:
        result = CheckResult(CheckOutcome.UNKNOWN)
        try:
            result = judge_result(self._call(backend))
        except Exception as error:  # noqa: BLE001  # top of a thread: the error is the check's result
            result = self._judge_error(error)
        finally:
            future.set_result(result)

    def _call(self, backend: Backend) -> object:
        result = self._check(backend)
        if not inspect.iscoroutine(result):
            return result
        self._in_loop.add(backend)
        limited = asyncio.wait_for(result, self._timeout_s)
        if self._loop is None:
            return asyncio.run(limited)
        return asyncio.run_coroutine_threadsafe(limited, self._loop).result()

    def _judge_error(self, error: Exception) -> CheckResult:
        is_timeout = isinstance(error, TimeoutError) and not str(error)
        return judge_result(TimeoutError(f"no response within {self._timeout_s:g} s") if is_timeout else error)


def judge_result(result: object) -> CheckResult:
    """Interprets what a check has returned or raised. Only a refused connection or a missing route proves that the
    backend cannot be reached. A timeout does not show if it had accepted the connection, so it may only be busy."""
    if not isinstance(result, BaseException):
        return PASSED if result is None or result else CheckResult(CheckOutcome.UNHEALTHY, "the check failed")
    error: BaseException | None = result
    for _ in range(_CHAINED_ERRORS_MAX):  # HTTP libraries wrap the socket's error
        if error is None:
            break
        if isinstance(error, ConnectionRefusedError):
            return CheckResult(CheckOutcome.REFUSED, "connection refused")
        if isinstance(error, OSError) and error.errno in (errno.EHOSTUNREACH, errno.ENETUNREACH):
            return CheckResult(CheckOutcome.UNREACHABLE, "unreachable")
        if isinstance(error, CancelledError) or (isinstance(error, OSError) and error.errno in LOCAL_ERRNOS):
            return CheckResult(CheckOutcome.UNKNOWN)
        error = error.__cause__ or error.__context__
    cause = " ".join((str(result) or type(result).__name__).split())
    return CheckResult(CheckOutcome.UNHEALTHY, cause[:_CAUSE_CHARACTERS_MAX])
