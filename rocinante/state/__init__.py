"""The replicated state machine, which applies commands and produces outcomes and events (`machine.py`). It is
deterministic and performs no I/O."""

__all__: list[str] = []
