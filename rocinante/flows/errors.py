"""The exception for invalid flow data, and a range check that raises it."""

from rocinante.errors import InvalidArgument


class FlowError(InvalidArgument, ValueError):
    """An invalid flow tuple, record, batch or filter.

    `field` is the name of the invalid field, or empty if the error applies to the entire object. `index` is the
    record's index in its batch, or -1."""

    def __init__(self, field: str, problem: str, index: int = -1) -> None:
        super().__init__(f"records[{index}].{field}".rstrip(".") if index >= 0 else field, problem)
        self.field = field
        self.problem = problem
        self.index = index

    def at(self, index: int) -> FlowError:
        """Returns a copy of this error that refers to the record at `index`."""
        return FlowError(self.field, self.problem, index)


def check_range(field: str, number: int, maximum: int) -> None:
    """Raises FlowError unless `0 <= number <= maximum`."""
    if not 0 <= number <= maximum:
        raise FlowError(field, f"{number} is not in 0 to {maximum}")
