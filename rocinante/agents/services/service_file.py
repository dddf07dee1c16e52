"""Holds the last valid version of a services file."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

from rocinante.agents.config_watcher import ConfigWatcher
from rocinante.agents.last_valid import LastValidFiles
from rocinante.agents.write_monitor import WriteMonitor
from rocinante.backends.settings import ServiceConfig
from rocinante.errors import ConfigError

log = logging.getLogger(__name__)


class ServiceFile:
    """Loads the file with `load`, and again whenever it has changed. The constructor raises ConfigError,
    unless `copy_directory` has an earlier version. A file that `is_optional` has no services instead, and so has one
    that is missing."""

    def __init__(
        self,
        path: Path,
        load: Callable[[Path], dict[str, ServiceConfig]],
        watcher: ConfigWatcher | None = None,
        copy_directory: Path | None = None,
        *,
        is_optional: bool = False,
    ) -> None:
        self._path = path
        self._load_existing = load
        self._is_optional = is_optional
        self.watcher = watcher or ConfigWatcher(lambda: [path], WriteMonitor())
        self._copy = LastValidFiles(copy_directory, lambda: [path])
        try:
            self.configs, self._error = self._copy.load_at_start(lambda paths: self._load(*paths), [path])
        except ConfigError as error:
            if not is_optional:
                self.watcher.close()
                raise
            self.configs, self._error = {}, error.problems[0]
            log.warning("%s", self.problem)
        self.reloads = 0

    def _load(self, path: Path) -> dict[str, ServiceConfig]:
        return {} if self._is_optional and not path.exists() else self._load_existing(path)

    @property
    def problem(self) -> str:
        cause = self.watcher.problem or self._error
        return cause and f"{'still using the previous' if self.configs else 'running without the'} services: {cause}"

    async def reload_if_due(self, apply: Callable[[], Awaitable[None]], report: Callable[[str], None]) -> None:
        """Awaits `apply` after `configs` has been replaced. Call it periodically."""
        if not self.watcher.should_load(time.monotonic()):
            return
        try:
            texts, configs = await asyncio.to_thread(lambda: (self._copy.read(), self._load(self._path)))
        except ConfigError as error:
            if self.watcher.is_load_valid(time.monotonic()):
                self._error = error.problems[0]
                for problem in error.problems:
                    log.warning("failed to reload the services, keeping the previous ones: %s", problem)
            return
        if not self.watcher.is_load_valid(time.monotonic()):
            return
        self.configs = configs
        await apply()
        if texts is not None:
            await asyncio.to_thread(self._copy.save, texts)
        self._error = ""
        self.reloads += 1
        report(f"reloaded the services {', '.join(configs) or '(none)'}")
