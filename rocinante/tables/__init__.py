"""The row store and the flow tables, shared by the server's state machine and the client's mirror.

This package does no I/O and reads no clock. It is part of the client distribution, so it must not import
`rocinante.state`.
"""

__all__: list[str] = []
