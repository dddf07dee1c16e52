"""`python -m tests.integration.kubernetes.run_pod ACCOUNT ARGUMENT…`: the command `rocinante`, with a service account that lies elsewhere."""

import sys
from pathlib import Path

from rocinante.cli.main import main
from rocinante.kubernetes import stateful_set

if __name__ == "__main__":
    stateful_set.ACCOUNT = Path(sys.argv.pop(1))  # type: ignore[misc]
    main()
