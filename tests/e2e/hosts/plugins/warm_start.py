"""An Ansible callback plugin that does once what Ansible would repeat for each task or each run.

Ansible forks a worker for each task and host. Each worker imports the filter and test plugins again, and each run
builds the payloads of its modules again. Neither depends on the playbook, so what runs on the hosts stays the same.
"""

from __future__ import annotations

import gc
from pathlib import Path
from typing import Any, Final

import ansible.constants
from ansible.plugins import loader
from ansible.plugins.callback import CallbackBase
from ansible.release import __version__

PAYLOADS: Final = Path(__file__).resolve().parents[4] / ".molecule" / f"payloads-{__version__}"
POLL_INTERVAL_S: Final = 0.01
"""How often Ansible looks for results while it waits; its default is 1 ms."""


class CallbackModule(CallbackBase):  # type: ignore[misc]
    """See the module."""

    CALLBACK_VERSION = 2.0
    CALLBACK_TYPE = "aggregate"
    CALLBACK_NAME = "warm_start"
    CALLBACK_NEEDS_ENABLED = False

    def v2_playbook_on_start(self, playbook: Any) -> None:
        ansible.constants.DEFAULT_INTERNAL_POLL_INTERVAL = POLL_INTERVAL_S
        cache = Path(ansible.constants.DEFAULT_LOCAL_TMP, "ansiballz_cache")
        if not cache.exists():
            PAYLOADS.mkdir(parents=True, exist_ok=True)
            cache.symlink_to(PAYLOADS)
        loader.filter_loader.get("default")
        loader.test_loader.get("defined")
        for name in ("ssh", "local"):
            loader.connection_loader.get(name, class_only=True)
        loader.become_loader.get("sudo", class_only=True)
        loader.shell_loader.get("sh", class_only=True)
        for name in ("normal", "command", "copy"):
            loader.action_loader.get(f"ansible.legacy.{name}", class_only=True)

    def v2_runner_on_start(self, host: Any, task: Any) -> None:
        gc.freeze()  # a collection in the worker would copy every page that it shares with this process
