"""The row store and flow tables, shared by the server's state machine and the client's mirror.

This package performs no I/O and reads no clock. It ships in the client distribution, so it must not import
`rocinante.state`."""

__all__: list[str] = []
