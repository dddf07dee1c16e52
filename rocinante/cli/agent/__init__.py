"""`rocinante agent` and its subcommands."""

__all__: list[str] = []
