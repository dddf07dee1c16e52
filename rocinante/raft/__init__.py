"""The Raft consensus core, as a deterministic state machine that performs no I/O.

It uses no clock, thread, socket, file or global random generator, and imports no other Rocinante package. `Raft` is the
entry point, `types` defines the data types, and `RaftOptions` holds the settings. The `core` module describes how to
drive it."""

__all__: list[str] = []
