"""Runs upkeep.py on the thread `gateway-upkeep`."""

import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor

from rocinante.agents.gateway import constants
from rocinante.agents.gateway.upkeep import GatewayUpkeep


class UpkeepThread:
    def __init__(self, upkeep: GatewayUpkeep) -> None:
        self._upkeep = upkeep
        self._stopping = threading.Event()
        self._result: Future[None] | None = None

    def start(self) -> None:
        executor = ThreadPoolExecutor(1, thread_name_prefix="gateway-upkeep")
        self._result = executor.submit(self._run)
        executor.shutdown(wait=False)

    def raise_if_failed(self) -> None:
        if self._result is not None and self._result.done():
            self._result.result()

    def stop(self) -> None:
        self._stopping.set()
        if self._result is not None:
            self._result.exception()  # waits for the current round

    def _run(self) -> None:
        while not self._stopping.wait(constants.UPKEEP_INTERVAL_S):
            self._upkeep.run_round(time.monotonic())
