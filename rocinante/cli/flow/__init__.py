"""`rocinante flow` and its subcommands."""

__all__: list[str] = []
