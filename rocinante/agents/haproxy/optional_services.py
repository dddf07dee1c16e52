"""Opens the services file of the HAProxy agent, which shares the stick tables also without it."""

import logging
from pathlib import Path

from rocinante.agents.services.config import load_services
from rocinante.agents.services.service_file import ServiceFile
from rocinante.backends.settings import ServiceConfig
from rocinante.errors import ConfigError

log = logging.getLogger(__name__)


def open_optional_services(path: Path) -> ServiceFile:
    """Returns a file that has no services while it is missing, or until it has been valid for the first time."""
    has_started = False

    def load(path: Path) -> dict[str, ServiceConfig]:
        try:
            return load_services(path) if path.exists() else {}
        except ConfigError as error:
            if has_started:
                raise
            log.warning("starting without the services, whose checks therefore do not run: %s", error.problems[0])
            return {}

    file = ServiceFile(path, load)
    has_started = True
    return file
