"""An Ansible callback plugin that speeds up runs by preloading plugins and caching module payloads.

Ansible forks a worker for each task and host. Every worker imports the filter and test plugins again, and every run
rebuilds the module payloads. Neither depends on the playbook, so the code that runs on the hosts is unchanged."""

import gc
import hashlib
from pathlib import Path
from typing import Any, Final

import ansible.constants
from ansible.plugins import loader
from ansible.plugins.callback import CallbackBase
from ansible.release import __version__
from ansible.utils.collection_loader import AnsibleCollectionConfig

PAYLOAD_CACHE_DIR: Final = Path(__file__).resolve().parents[4] / ".molecule" / f"payloads-{__version__}"
POLL_INTERVAL_S: Final = 0.01
"""The interval at which Ansible polls for results. Its default is 1 ms."""


def _hash_modules() -> str:
    """Identifies the version of the collection's modules, because Ansible finds a payload by its name alone."""
    digest = hashlib.sha256()
    for root in AnsibleCollectionConfig.collection_paths:  # includes those beside the playbook
        for path in sorted(Path(root, "ansible_collections/rocinante/cluster/plugins").glob("module*/**/*.py")):
            digest.update(path.read_bytes())
    return digest.hexdigest()[:16]


class CallbackModule(CallbackBase):  # type: ignore[misc]
    """Preloads Ansible's plugins before workers are forked, and shares module payloads between runs."""

    CALLBACK_VERSION = 2.0
    CALLBACK_TYPE = "aggregate"
    CALLBACK_NAME = "warm_start"
    CALLBACK_NEEDS_ENABLED = False

    def v2_playbook_on_start(self, playbook: Any) -> None:
        ansible.constants.DEFAULT_INTERNAL_POLL_INTERVAL = POLL_INTERVAL_S
        cache = Path(ansible.constants.DEFAULT_LOCAL_TMP, "ansiballz_cache")
        if not cache.exists():
            directory = PAYLOAD_CACHE_DIR / _hash_modules()
            directory.mkdir(parents=True, exist_ok=True)
            cache.symlink_to(directory)
        loader.filter_loader.get("default")
        loader.test_loader.get("defined")
        for name in ("ssh", "local"):
            loader.connection_loader.get(name, class_only=True)
        loader.become_loader.get("sudo", class_only=True)
        loader.shell_loader.get("sh", class_only=True)
        for name in ("normal", "command", "copy"):
            loader.action_loader.get(f"ansible.legacy.{name}", class_only=True)

    def v2_runner_on_start(self, host: Any, task: Any) -> None:
        gc.freeze()  # a GC pass in the worker would copy every page shared with this process
