"""Runs ansible-lint in the current directory with all rules except syntax-check: `make collection-lint`.

That rule starts ansible-playbook once for each playbook and role, which takes most of the time, and no option disables
it. `test_playbooks_pass_syntax_check` checks all playbooks in one process instead."""

import sys
from unittest.mock import patch

from ansiblelint.__main__ import main
from ansiblelint.runner import Runner

if __name__ == "__main__":
    with patch.object(Runner, "_get_ansible_syntax_check_matches", return_value=[]):
        sys.exit(main(sys.argv))
