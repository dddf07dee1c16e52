"""Runs the `rocinante` command with a custom service account directory: `python -m tests.integration.kubernetes.run_pod
ACCOUNT ARGUMENT…`."""

import sys
from pathlib import Path

from rocinante.cli.main import main
from rocinante.kubernetes import stateful_set

if __name__ == "__main__":
    stateful_set.SERVICE_ACCOUNT_DIR = Path(sys.argv.pop(1))  # type: ignore[misc]
    main()
