"""The exception raised for an invalid stick table definition or entry."""

from rocinante.errors import InvalidArgument


class StickError(InvalidArgument, ValueError):
    """A stick table definition or entry is invalid. `field` names the invalid part."""

    def __init__(self, field: str, problem: str) -> None:
        super().__init__(field, problem)
        self.problem = problem
