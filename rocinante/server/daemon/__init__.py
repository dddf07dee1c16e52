"""The node process: startup, signals, configuration reload and systemd integration. `main.run` is the entry point."""

__all__: list[str] = []
