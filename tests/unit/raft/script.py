"""The interpreter for the scripts in `scripts/`, which have one command per line.

A script is a sequence of blocks. Each block has `#` comments, one or more commands, `----`, the output and an empty
line. `ScriptRunner.run` executes a command and returns its output. The output traces events in order: Readys (`1:
...`), delivered messages (`1>2 ...`) and role changes. The `quiet` and `loud` commands disable and enable tracing."""

from collections.abc import Callable, Iterable
from dataclasses import fields
from typing import Any

from rocinante.raft.leader import LeaderState
from rocinante.raft.membership import decode_change, encode_change
from rocinante.raft.options import RaftOptions
from rocinante.raft.types import (
    ConfigChange,
    ConfigChangeKind,
    ConfigTransition,
    EntryKind,
    HardState,
    MembershipConfig,
    Message,
    MessageType,
    RaftEntry,
    RaftError,
    Ready,
    SingleConfigChange,
    SnapshotMeta,
)

from .harness import FakeDisk, InMemoryCluster, InMemoryNode, checked_tick

KeywordArgs = dict[str, str]

_KINDS = {"v": ConfigChangeKind.ADD_VOTER, "l": ConfigChangeKind.ADD_LEARNER}
_TRANSITIONS = {
    "auto": ConfigTransition.AUTO,
    "implicit": ConfigTransition.JOINT_IMPLICIT,
    "explicit": ConfigTransition.JOINT_EXPLICIT,
}


class ScriptRunner:
    """Executes script commands against one in-memory cluster."""

    def __init__(self) -> None:
        self.cluster = InMemoryCluster([])
        self.lines: list[str] = []
        self.tracing = True
        self._reported_roles: dict[int, str] = {}

    def run(self, line: str) -> list[str]:
        """Executes one command line and returns its output lines."""
        self.lines = []
        command, *words = line.split()
        args = [word for word in words if "=" not in word]
        kwargs = dict(word.split("=", 1) for word in words if "=" in word)
        action: Callable[[list[str], KeywordArgs], None] = getattr(self, "do_" + command.replace("-", "_"))
        try:
            action(args, kwargs)
        except (RaftError, ValueError) as error:
            self.lines.append(f"{type(error).__name__}: {error}")
        self._trace_role_changes()
        return self.lines or ["ok"]

    # --- setup

    def do_nodes(self, args: list[str], kwargs: KeywordArgs) -> None:
        """`nodes 3 learners=4 index=10 OPTION=...`: creates voters 1 to 3 (or `voters=...`) that start from a
        snapshot."""
        voters = _parse_ids(kwargs.pop("voters")) if "voters" in kwargs else set(range(1, int(args[0]) + 1))
        learners = _parse_ids(kwargs.pop("learners", ""))
        index = int(kwargs.pop("index", "0"))
        config = MembershipConfig(frozenset(voters), learners=frozenset(learners))
        self.cluster = InMemoryCluster(
            sorted(voters | learners), config=config, options=_parse_options(kwargs), index=index
        )
        self._attach_tracing()

    def do_boot(self, args: list[str], kwargs: KeywordArgs) -> None:
        """`boot 1 2 3 term=4 vote=2 commit=1 entries=1,1,4`: restarts nodes from this disk state; `entries` lists
        terms."""
        terms = [int(term) for term in kwargs.get("entries", "").split(",") if term]
        entries = [RaftEntry(i, term, EntryKind.NORMAL, b"%d/%d" % (i, term)) for i, term in enumerate(terms, 1)]
        for word in args:
            node = self._get_node(word)
            state = HardState(int(kwargs.get("term", 0)), int(kwargs.get("vote", 0)), int(kwargs.get("commit", 0)))
            node.disk = FakeDisk(state, node.disk.snapshot, (), list(entries))
            self.cluster.restart(node.id)
        self._attach_tracing()

    def do_add_node(self, args: list[str], _: KeywordArgs) -> None:
        self.cluster.add_node(int(args[0]))
        self._attach_tracing()

    def do_restart(self, args: list[str], kwargs: KeywordArgs) -> None:
        self.cluster.restart(int(args[0]), ready=kwargs.get("ready") != "no")
        self._attach_tracing()

    def do_timeout(self, args: list[str], _: KeywordArgs) -> None:
        """`timeout 1 4`: overrides the randomized election timeout of node 1 with 4 ticks."""
        self._get_node(args[0]).raft.election_timeout_ticks = int(args[1])

    def do_quiet(self, _args: list[str], _: KeywordArgs) -> None:
        self._attach_tracing()
        self.tracing = False

    def do_loud(self, _args: list[str], _: KeywordArgs) -> None:
        self._attach_tracing()
        self.tracing = True

    def _attach_tracing(self) -> None:
        self.cluster.on_ready = self._trace_ready
        self.cluster.on_deliver = self._trace_message
        for node in self.cluster.nodes.values():
            self._reported_roles[node.id] = _format_role(node)

    # --- requests -----------------------------------------------------------------------------------------------

    def do_campaign(self, args: list[str], _: KeywordArgs) -> None:
        self._get_node(args[0]).raft.campaign()

    def do_tick(self, args: list[str], _: KeywordArgs) -> None:
        """`tick 1 3`: ticks node 1 three times without processing the resulting work."""
        for _tick in range(int(args[1]) if len(args) > 1 else 1):
            checked_tick(self._get_node(args[0]).raft)
            self._trace_role_changes()

    def do_pass(self, args: list[str], _: KeywordArgs) -> None:
        """`pass 3`: ticks all nodes three times and stabilizes the cluster after each tick."""
        self.cluster.tick(int(args[0]) if args else 1)

    def do_disk_progress(self, args: list[str], _: KeywordArgs) -> None:
        """`disk-progress 1`: reports that the disk of node 1 completed work other than a write, such as a
        compaction."""
        self._get_node(args[0]).raft.report_disk_progress()

    def do_request_sync(self, args: list[str], _: KeywordArgs) -> None:
        self._get_node(args[0]).raft.request_sync()

    def do_propose(self, args: list[str], _: KeywordArgs) -> None:
        for data in args[1:]:
            self._get_node(args[0]).raft.propose(data.encode())

    def do_change(self, args: list[str], _: KeywordArgs) -> None:
        """`change 1 v4 l5 r2 explicit`: proposes to add voter 4, add learner 5 and remove node 2."""
        self._get_node(args[0]).raft.propose_config_change(_parse_change(args[1:]))

    def do_slip(self, args: list[str], _: KeywordArgs) -> None:
        """`slip 1 v4`, `slip 1 leave`: appends an unvalidated membership change to the leader's log.

        The entry does not contain the resulting configuration."""
        change = ConfigChange(transition=ConfigTransition.LEAVE) if args[1] == "leave" else _parse_change(args[1:])
        leader = self._get_node(args[0]).raft
        leader.log.append(leader.term, EntryKind.CONFIG, encode_change(change))
        assert isinstance(leader.role_state, LeaderState)
        leader.role_state.replication.flush_due = True

    def do_leave(self, args: list[str], _: KeywordArgs) -> None:
        self._get_node(args[0]).raft.propose_config_change(ConfigChange(transition=ConfigTransition.LEAVE))

    def do_read(self, args: list[str], _: KeywordArgs) -> None:
        for context in args[1:]:
            self._get_node(args[0]).raft.read_index(int(context))

    def do_transfer(self, args: list[str], _: KeywordArgs) -> None:
        self._get_node(args[0]).raft.transfer_leadership(int(args[1]))

    def do_attend(self, args: list[str], _: KeywordArgs) -> None:
        """`attend 1 2 yes counts`: subscribes node 2 to commit notices from leader 1, as if a client of node 2 were
        watching.

        `counts` means that node 2 infers the commit index itself."""
        self._get_node(args[0]).raft.set_commit_subscription(int(args[1]), args[2] == "yes", "counts" in args)

    def do_hurry(self, args: list[str], _: KeywordArgs) -> None:
        self._get_node(args[0]).raft.request_commit_notice(int(args[1]))

    def do_hasten(self, args: list[str], _: KeywordArgs) -> None:
        """`hasten 1`: makes node 1 replicate to all peers, as after a slow commit. Prints whether any peer was
        deferred."""
        raft = self._get_node(args[0]).raft
        self.lines.append("peers are spared" if raft.role_state.has_deferred_peers else "nobody is spared")
        raft.replicate_to_all(suspend_deferral=True)

    def do_peer_lost_its_log(self, args: list[str], kwargs: KeywordArgs) -> None:
        self._get_node(args[0]).raft.report_peer_log_loss(int(args[1]), int(kwargs["last"]))

    def do_adopt_vote(self, args: list[str], _: KeywordArgs) -> None:
        self._get_node(args[0]).raft.vote_for_leader()

    def do_forget_leader(self, args: list[str], _: KeywordArgs) -> None:
        self._get_node(args[0]).raft.forget_leader()

    def do_set_ready(self, args: list[str], _: KeywordArgs) -> None:
        self._get_node(args[0]).raft.set_ready()

    def do_set_not_ready(self, args: list[str], _: KeywordArgs) -> None:
        self._get_node(args[0]).raft.set_not_ready()

    def do_unreachable(self, args: list[str], _: KeywordArgs) -> None:
        self._get_node(args[0]).raft.report_unreachable(int(args[1]))

    def do_snapshot_report(self, args: list[str], _: KeywordArgs) -> None:
        self._get_node(args[0]).raft.report_snapshot(int(args[1]), args[2] == "ok")

    def do_compact(self, args: list[str], kwargs: KeywordArgs) -> None:
        self._get_node(args[0]).compact(int(kwargs.get("keep", 0)))

    # --- steps --------------------------------------------------------------------------------------------------

    def do_process(self, args: list[str], _: KeywordArgs) -> None:
        """`process 1`: takes one Ready from node 1 and sends its messages, but does not persist it."""
        self._get_node(args[0]).process()

    def do_persist(self, args: list[str], _: KeywordArgs) -> None:
        self._get_node(args[0]).persist(int(args[1]) if len(args) > 1 else None)

    def do_apply(self, args: list[str], _: KeywordArgs) -> None:
        self._get_node(args[0]).apply(int(args[1]) if len(args) > 1 else None)

    def do_turn(self, args: list[str], _: KeywordArgs) -> None:
        """`turn 1`: processes Readys, writes and committed entries until node 1 is idle."""
        self.cluster.run_until_idle(self._get_node(args[0]))

    def do_stabilize(self, args: list[str], _: KeywordArgs) -> None:
        self.cluster.stabilize([int(word) for word in args] or None)

    def do_deliver(self, _args: list[str], kwargs: KeywordArgs) -> None:
        """`deliver from=1 to=2 type=APPEND count=1 duplicate=yes`: delivers the matching messages in order."""
        limit = int(kwargs.get("count", 1_000_000))
        duplicate = kwargs.get("duplicate") == "yes"
        for message in [m for m in self.cluster.network.messages if _matches_filter(m, kwargs)][:limit]:
            self.cluster.deliver(_find_position(self.cluster, message), duplicate=duplicate)
            self._trace_role_changes()

    def do_drop(self, _args: list[str], kwargs: KeywordArgs) -> None:
        limit = int(kwargs.get("count", 1_000_000))
        for message in [m for m in self.cluster.network.messages if _matches_filter(m, kwargs)][:limit]:
            self.cluster.network.pop_message(_find_position(self.cluster, message))
            if self.tracing:
                self.lines.append("dropped " + format_message(message))

    def do_reverse(self, _args: list[str], _: KeywordArgs) -> None:
        """`reverse`: reverses the order of all in-flight messages."""
        self.cluster.network.messages.reverse()

    def do_isolate(self, args: list[str], _: KeywordArgs) -> None:
        self.cluster.network.isolate(int(args[0]), self.cluster.nodes)

    def do_cut(self, args: list[str], _: KeywordArgs) -> None:
        """`cut 1 2`: drops future messages from node 1 to node 2, but not in the other direction."""
        self.cluster.network.blocked_links.add((int(args[0]), int(args[1])))

    def do_heal(self, _args: list[str], _: KeywordArgs) -> None:
        self.cluster.network.blocked_links.clear()

    def do_send(self, args: list[str], kwargs: KeywordArgs) -> None:
        """`send HEARTBEAT from=2 to=1 term=3 commit=9 entries=4/3,5/3`: delivers a forged message."""
        message = Message(MessageType[args[0]], int(kwargs.pop("to")), int(kwargs.pop("from")), int(kwargs.pop("term")))
        for name, value in kwargs.items():
            if name == "entries":
                pairs = [tuple(map(int, pair.split("/"))) for pair in value.split(",")]
                message.entries = tuple(RaftEntry(index, term, EntryKind.NORMAL, b"") for index, term in pairs)
            elif name == "snapshot":
                index, term = map(int, value.split("/"))
                message.snapshot = SnapshotMeta(index, term, MembershipConfig(frozenset(self.cluster.nodes)))
            else:
                setattr(message, name, type(getattr(message, name))(int(value)))
        self.cluster.nodes[message.to].raft.step(message)

    # --- inspection

    def do_states(self, _args: list[str], _: KeywordArgs) -> None:
        for node in self.cluster.nodes.values():
            raft = node.raft
            self.lines.append(
                f"{node.id}: {_format_role(node)} vote={raft.vote} leader={raft.leader} "
                f"last={raft.log.last_index}/{raft.log.last_term} commit={raft.log.commit} applied={raft.log.applied}"
            )

    def do_status(self, args: list[str], _: KeywordArgs) -> None:
        """`status 1`: prints the status of node 1 and, if it is the leader, the replication progress of each peer."""
        raft = self._get_node(args[0]).raft
        status, leader = raft.status(), raft.role_state if isinstance(raft.role_state, LeaderState) else None
        self.lines.append(
            f"{status.role} term={status.term} commit={status.commit} persisted={status.persisted} "
            f"last={status.last_index} transferee={leader.transferee if leader else 0} "
            f"ignored={status.ignored_messages}"
        )
        for peer in leader.replication.peers.values() if leader else ():
            flags = ["paused"] * peer.paused + ["inactive"] * (not peer.recent_active)
            flags += ["learner"] * status.peers[peer.id].learner
            if peer.inflights:
                flags.append(f"inflight={len(peer.inflights)}")
            if peer.pending_snapshot:
                flags.append(f"pending={peer.pending_snapshot}")
            self.lines.append(" ".join([f"{peer.id}: {peer.state} {peer.match}<{peer.next}", *flags]))

    def do_silence(self, _args: list[str], _: KeywordArgs) -> None:
        for node in self.cluster.nodes.values():
            self.lines.append(f"{node.id}: {_format_role(node)} silent={node.raft.status().leader_silent_ticks}")

    def do_rotation(self, args: list[str], _: KeywordArgs) -> None:
        leader = self._get_node(args[0]).raft.role_state
        if not isinstance(leader, LeaderState):
            self.lines.append("turn 0")
            return
        rotation = leader.rotation
        kind = "holding" if rotation.holding else "draining" if rotation.draining else "turn"
        self.lines.append(
            f"{kind} {rotation.hold_ticks_remaining if rotation.holding else rotation.ticks_until_rotation}"
        )

    def do_log(self, args: list[str], _: KeywordArgs) -> None:
        log = self._get_node(args[0]).raft.log
        entries = log.slice(log.first_index, log.last_index, 1 << 30)
        self.lines.append(
            f"from {log.first_index}: {_format_entries(entries)} commit={log.commit} applied={log.applied} "
            f"persisted={log.persisted}"
        )

    def do_disk(self, args: list[str], _: KeywordArgs) -> None:
        disk = self._get_node(args[0]).disk
        state = disk.hard_state
        self.lines.append(
            f"term={state.term} vote={state.vote} snapshot={disk.snapshot.index}/{disk.snapshot.term} "
            f"{_format_entries(disk.entries)}"
        )

    def do_machine(self, args: list[str], _: KeywordArgs) -> None:
        for word in args or map(str, self.cluster.nodes):
            machine = self._get_node(word).machine
            data = " ".join(data.decode() for _index, data in machine.data)
            self.lines.append(f"{word}: applied={machine.index} {data}")

    def do_config(self, args: list[str], _: KeywordArgs) -> None:
        for word in args or map(str, self.cluster.nodes):
            self.lines.append(f"{word}: {format_config(self._get_node(word).raft.config)}")

    def do_answers(self, _args: list[str], _: KeywordArgs) -> None:
        """`answers`: runs the pending work of every node and prints the in-flight vote and pre-vote responses."""
        for node in self.cluster.nodes.values():
            self.cluster.run_until_idle(node)
        response_types = (MessageType.VOTE_RESPONSE, MessageType.PRE_VOTE_RESPONSE)
        self.lines += [
            format_message(message) for message in self.cluster.network.messages if message.type in response_types
        ]

    def do_messages(self, _args: list[str], _: KeywordArgs) -> None:
        self.lines += [format_message(message) for message in self.cluster.network.messages]

    # --- tracing

    def _get_node(self, word: str) -> InMemoryNode:
        return self.cluster.nodes[int(word)]

    def _trace_role_changes(self) -> None:
        for node in self.cluster.nodes.values():
            role = _format_role(node)
            if self._reported_roles.get(node.id) != role:
                self._reported_roles[node.id] = role
                if self.tracing:
                    self.lines.append(f"{node.id}: becomes {role}")

    def _trace_message(self, message: Message) -> None:
        self._trace_role_changes()
        if self.tracing:
            self.lines.append(format_message(message))

    def _trace_ready(self, node: InMemoryNode, ready: Ready) -> None:
        self._trace_role_changes()
        if not self.tracing:
            return
        parts = []
        if ready.hard_state is not None:
            state = ready.hard_state
            parts.append(f"state term={state.term} vote={state.vote} commit={state.commit}")
        if ready.snapshot is not None:
            parts.append(
                f"snapshot {ready.snapshot.index}/{ready.snapshot.term} {format_config(ready.snapshot.config)}"
            )
        if ready.entries:
            parts.append(f"write {_format_entries(ready.entries)}")
        if ready.committed:
            parts.append(f"apply {_format_entries(ready.committed)}")
        parts += [f"read {read.context} at {read.index}" for read in ready.reads]
        parts += [f"read {context} failed" for context in ready.failed_reads]
        if parts:
            self.lines.append(f"{node.id}: " + "; ".join(parts))


def _format_role(node: InMemoryNode) -> str:
    return f"{node.raft.role} term={node.raft.term}"


def _parse_ids(text: str) -> set[int]:
    return {int(word) for word in text.split(",") if word}


def _parse_change(words: list[str]) -> ConfigChange:
    changes = tuple(
        SingleConfigChange(_KINDS.get(word[0], ConfigChangeKind.REMOVE), int(word[1:]))
        for word in words
        if word[0] in "vlr" and word[1:].isdigit()
    )
    return ConfigChange(
        changes, next((_TRANSITIONS[word] for word in words if word in _TRANSITIONS), ConfigTransition.AUTO)
    )


def _parse_options(kwargs: KeywordArgs) -> RaftOptions:
    option_types = {field.name: field.type for field in fields(RaftOptions)}
    values: dict[str, Any] = {"election_ticks": 3, "heartbeat_ticks": 1, "pre_vote": False, "check_quorum": False}
    for name, text in kwargs.items():
        if name not in option_types:
            raise ValueError(f"{name}: no such option")
        values[name] = {"yes": True, "no": False}.get(text, int(text) if text.isdigit() else text)
    return RaftOptions(**values)


def _matches_filter(message: Message, kwargs: KeywordArgs) -> bool:
    return (
        int(kwargs.get("from", message.sender)) == message.sender
        and int(kwargs.get("to", message.to)) == message.to
        and kwargs.get("type", message.type.name) == message.type.name
    )


def _find_position(cluster: InMemoryCluster, message: Message) -> int:
    return next(i for i, other in enumerate(cluster.network.messages) if other is message)


def _format_entries(entries: Iterable[RaftEntry]) -> str:
    return "[" + ", ".join(_format_entry(entry) for entry in entries) + "]"


def _format_entry(entry: RaftEntry) -> str:
    if entry.kind is EntryKind.CONFIG:
        change = decode_change(entry.data)
        letters = {ConfigChangeKind.ADD_VOTER: "v", ConfigChangeKind.ADD_LEARNER: "l", ConfigChangeKind.REMOVE: "r"}
        words = [f"{letters[kind]}{node}" for kind, node in change.changes] or [change.transition.name.lower()]
        return f"{entry.index}/{entry.term} <{' '.join(words)}>"
    return f"{entry.index}/{entry.term} {entry.data.decode()}".rstrip()


def format_config(config: MembershipConfig) -> str:
    def format_ids(nodes: frozenset[int]) -> str:
        return "(" + " ".join(map(str, sorted(nodes))) + ")"

    text = format_ids(config.voters)
    if config.joint:
        text += "&&" + format_ids(config.voters_outgoing)
    if config.learners:
        text += " learners=" + format_ids(config.learners)
    if config.learners_next:
        text += " next=" + format_ids(config.learners_next)
    return text + (" autoleave" if config.auto_leave else "")


def format_message(message: Message) -> str:
    """Formats a message as one line, with only the fields that are relevant to its type."""
    text = f"{message.sender}>{message.to} {message.type.name} term={message.term}"
    kind = message.type
    if kind is MessageType.APPEND:
        text += (
            f" after={message.log_index}/{message.log_term} commit={message.commit} {_format_entries(message.entries)}"
        )
    elif kind in (MessageType.VOTE, MessageType.PRE_VOTE):
        text += (
            f" last={message.log_index}/{message.log_term}"
            + _format_known_commit(message)
            + (" force" if message.force else "")
        )
    elif kind is MessageType.HEARTBEAT:
        text += f" commit={message.commit}" + (f" round={message.context}" if message.context else "")
    elif kind is MessageType.HEARTBEAT_RESPONSE:
        text += f" round={message.context}" if message.context else ""
    elif kind is MessageType.SNAPSHOT and message.snapshot is not None:
        text += f" {message.snapshot.index}/{message.snapshot.term} {format_config(message.snapshot.config)}"
    elif kind is MessageType.APPEND_RESPONSE and not message.reject:
        text += f" upto={message.log_index}"
    elif kind is MessageType.APPEND_RESPONSE:
        text += f" rejects={message.log_index} hint={message.hint_index}/{message.hint_term}"
    if kind in (MessageType.VOTE_RESPONSE, MessageType.PRE_VOTE_RESPONSE):
        text += (" no" if message.reject else " yes") + _format_known_commit(message)
    return text


def _format_known_commit(message: Message) -> str:
    return f" knows={message.commit}/{message.hint_term}" if message.commit else ""
