"""The fatal error type of the agents, which carries a one-line message and an exit status."""

from rocinante.errors import EXIT_FAILED


class AgentError(Exception):
    """Raised when an agent cannot start or continue. The message is one line that tells the operator what to do."""

    def __init__(self, message: str, status: int = EXIT_FAILED) -> None:
        super().__init__(message)
        self.status = status
