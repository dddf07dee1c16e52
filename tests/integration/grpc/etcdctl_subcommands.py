"""A scripted run of every `etcdctl` subcommand, with arguments and expected output."""

import os
import re
import subprocess
import tempfile
import threading
from typing import Final

from rocinante.server.api.grpc.server import GrpcServer
from tests.support.local_node import LocalNode

WAIT_S: Final = 60.0
ROOT_USER_FLAG: Final = "--user=root:secret"
STEPS: Final = (
    # (subcommand, arguments, output regex). Later steps can use the value of a named group as {name}.
    ("put", "k1 one", "OK"),
    ("get", "k --prefix", "k1\none"),
    ("watch", "k1 --rev=2", "PUT\nk1\none"),
    ("txn", '--interactive=false < value("k1") = "one"\n\nput k1 two\n\nput k1 three\n\n', "SUCCESS"),
    ("del", "k1", "1"),
    ("compaction", "3", "compacted revision 3"),
    ("lease grant", "100", r"lease (?P<lease>\w+) granted with TTL\(100s\)"),
    ("put", "k2 two --lease={lease}", "OK"),
    ("lease keep-alive", "--once {lease}", r"keepalived with TTL\(100\)"),
    ("lease timetolive", "{lease} --keys", r"granted with TTL\(100s\), remaining\(\d+s\), attached keys\(\[k2\]\)"),
    ("lease list", "", "found 1 leases\n{lease}"),
    ("lease revoke", "{lease}", "lease {lease} revoked"),
    ("get", "k2 -w fields", '"Count" : 0'),
    ("lock", "--ttl=10 name true", ""),
    ("elect", "name me", r"name/\w+\nme"),
    ("elect", "--listen name", r"name/\w+\nme"),
    ("put", "k3 three", "OK"),
    ("make-mirror", "{other} --prefix=k3", ""),
    ("get", "--endpoints={other} k3", "three"),
    ("endpoint health", "", "is healthy"),
    ("endpoint status", "", r"{endpoint}, \w+, 3.5.33, "),
    ("endpoint hashkv", "", r"{endpoint}, \d+"),
    ("alarm list", "", "^$"),
    ("alarm disarm", "", "^$"),
    ("defrag", "", "Finished defragmenting"),
    ("member add", "x --peer-urls=http://10.1:1", "'10.1' is not a valid IP address"),
    ("member remove", "1234", "member not found"),
    ("member add", "n9 --peer-urls=http://127.0.0.1:9 --learner", r"Member +(?P<member>\w+) added"),
    ("member list", "", "{member}, started, 127.0.0.1:9, http://127.0.0.1:9, http://127.0.0.1:9, true"),
    ("member promote", "{member}", "promoted"),
    ("member update", "{member} --peer-urls=http://127.0.0.1:9", "updated"),
    ("move-leader", "{member}", "Leadership transferred from {own} to {member}"),
    ("member remove", "{member}", "removed"),
    ("snapshot save", "{file}", "Snapshot saved at {file}"),
    ("snapshot status", "{file}", r"\w+, \d+, \d+, "),
    ("user add", "root:secret", "User root created"),
    ("user add", "shop --new-user-password=secret", "User shop created"),
    ("role add", "orders", "Role orders created"),
    ("role grant-permission", "orders readwrite /orders/ --prefix", "Role orders updated"),
    ("user grant-role", "shop orders", "Role orders is granted to user shop"),
    ("auth enable", "", "Authentication Enabled"),
    ("auth status", ROOT_USER_FLAG, "Authentication Status: true"),
    ("put", "/orders/1 x", "user name is empty"),
    ("put", "--user=shop:other /orders/1 x", "authentication failed, invalid user ID or password"),
    ("put", "--user=shop:secret /orders/1 x", "OK"),
    ("put", "--user=shop:secret /config x", "permission denied"),
    ("lock", "--user=shop:secret /orders/lock true", ""),
    ("endpoint health", "--user=shop:secret", "is healthy"),
    ("user passwd", f"{ROOT_USER_FLAG} shop --interactive=false < better\n", "Password updated"),
    ("get", "--user=shop:better /orders/1", "x"),
    ("user get", f"{ROOT_USER_FLAG} shop --detail", r"User: shop\s+Role orders\s+KV Read:\s+\[/orders/, /orders0\)"),
    ("user list", ROOT_USER_FLAG, "root\nshop"),
    ("role get", f"{ROOT_USER_FLAG} orders", r"\[/orders/, /orders0\) \(prefix /orders/\)"),
    ("role list", ROOT_USER_FLAG, "orders\nroot"),
    ("role revoke-permission", f"{ROOT_USER_FLAG} orders /orders/ --prefix", "is revoked from role orders"),
    ("user revoke-role", f"{ROOT_USER_FLAG} shop orders", "Role orders is revoked from user shop"),
    ("role delete", f"{ROOT_USER_FLAG} orders", "Role orders deleted"),
    ("user delete", f"{ROOT_USER_FLAG} shop", "User shop deleted"),
    ("auth disable", ROOT_USER_FLAG, "Authentication Disabled"),
)
LONG_RUNNING: Final = {"watch", "elect", "make-mirror"}
"""Subcommands that run until they are killed."""
OFFLINE_SUBCOMMANDS: Final = {
    "completion bash", "completion fish", "completion powershell", "completion zsh", "help", "version", "migrate",
    "snapshot restore",
}  # fmt: skip
"""Subcommands that do not contact a server."""
VERSION_SPECIFIC: Final = {"migrate", "auth status"}
"""`migrate` exists only in etcdctl 3.4, and `auth status` only in 3.5."""
TESTED_ELSEWHERE: Final = {
    "check perf": "takes a minute; run by `make etcd-clients`",
    "check datascale": "takes several seconds and needs metrics; run by `make etcd-clients`",
}


def list_subcommands(program: str) -> set[str]:
    """Returns the subcommands that `program --help` lists."""
    output = subprocess.run(
        [program, "--help"], capture_output=True, text=True, env=_etcdctl_environment(), check=True
    ).stdout
    listed = output.partition("COMMANDS:")[2].partition("OPTIONS:")[0]
    return {re.split(r"\t+", line.strip())[0] for line in listed.splitlines() if line.strip()}


def run_all_subcommands(
    program: str, node: LocalNode, server: GrpcServer, mirror: LocalNode, mirror_server: GrpcServer
) -> None:
    with tempfile.TemporaryDirectory() as directory:
        # If the endpoint has a scheme, etcdctl 3.4 also includes it in the server name of its requests (see
        # `net/authority.py`).
        variables = {"endpoint": f"http://127.0.0.1:{server.port}", "other": f"127.0.0.1:{mirror_server.port}"}
        _run_steps(program, variables | {"own": f"{node.member.id:x}", "file": f"{directory}/etcd.db"}, mirror)


def _run_steps(program: str, variables: dict[str, str], mirror: LocalNode) -> None:
    missing = VERSION_SPECIFIC - list_subcommands(program)
    for subcommand, arguments, expected in (step for step in STEPS if step[0] not in missing):
        argument_text, _, stdin = _substitute_variables(arguments, variables).partition("< ")
        command = [program, f"--endpoints={variables['endpoint']}", *subcommand.split(), *argument_text.split()]
        pattern = _substitute_variables(expected, variables)
        if subcommand in LONG_RUNNING:
            output = _run_until_match(command, pattern, mirror)
        else:
            result = run_etcdctl(command, stdin)
            output = result.stdout + result.stderr
        match = re.search(pattern, output)
        assert match is not None, f"{' '.join(command)}: {output}"
        variables |= match.groupdict()


def _substitute_variables(text: str, variables: dict[str, str]) -> str:
    for name, value in variables.items():
        text = text.replace(f"{{{name}}}", value)
    return text


def run_etcdctl(command: list[str], stdin: str = "") -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command, input=stdin, capture_output=True, text=True, timeout=WAIT_S, env=_etcdctl_environment(), check=False
    )


def _run_until_match(command: list[str], pattern: str, mirror: LocalNode) -> str:
    """Runs a long-running command and returns its output. Stops it when the output matches `pattern` or, if the pattern
    is empty, when the mirror has a key."""
    output = ""
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=_etcdctl_environment()) as process:
        timer = threading.Timer(WAIT_S, process.kill)
        timer.start()
        assert process.stdout is not None
        while pattern and not re.search(pattern, output) and (line := process.stdout.readline()):
            output += line
        if not pattern:
            watch = mirror.watch()
            while not mirror.state.keys_count() and watch.get(WAIT_S):
                pass
            watch.close()
        timer.cancel()
        process.kill()
    return output


def _etcdctl_environment() -> dict[str, str]:
    return {**os.environ, "ETCDCTL_API": "3"}
