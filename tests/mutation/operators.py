"""The mutations that `make mutate` applies: Cosmic Ray's for boundaries and constants, and one that removes a rule."""

from collections.abc import Iterator
from typing import Final

import parso
from cosmic_ray.operators.operator import Example, Operator
from cosmic_ray.plugins import get_operator
from parso.tree import NodeOrLeaf

_CORE_OPERATORS: Final = (
    *(f"ReplaceComparisonOperator_{change}" for change in ("Lt_LtE", "LtE_Lt", "Gt_GtE", "GtE_Gt")),
    *(f"ReplaceBinaryOperator_{change}" for change in ("Add_Sub", "Sub_Add")),
    *("ReplaceTrueWithFalse", "ReplaceFalseWithTrue"),
)
_NEUTRAL_OPERANDS: Final = {"and_test": "True", "or_test": "False"}
_LOGGERS: Final = ("log", "logger", "_LOG")


def _is_condition(node: NodeOrLeaf) -> bool:
    previous = node.get_previous_sibling()
    return previous is not None and previous.type == "keyword" and previous.value in ("if", "elif")


def _is_side_effect(node: NodeOrLeaf) -> bool:
    """Returns whether a node is a statement whose removal leaves all local names defined."""
    if node.parent.type != "simple_stmt" or node.search_ancestor("funcdef") is None:
        return False
    if node.type == "expr_stmt":
        target, operator = node.children[:2]
        return target.type == "atom_expr" or (operator.type == "operator" and operator.value != "=")
    return node.type in ("atom_expr", "del_stmt") and node.get_first_leaf().value not in _LOGGERS


def _list_replacements(node: NodeOrLeaf) -> list[str]:
    if node.parent is None:
        return []
    if _is_condition(node):
        return ["True", "False"]
    if node.parent.type in _NEUTRAL_OPERANDS and node.type != "keyword":
        return [_NEUTRAL_OPERANDS[node.parent.type]]
    return ["pass"] if _is_side_effect(node) else []


class RemoveRule(Operator):
    """Removes a condition, one operand of `and` or `or`, or a statement with a side effect other than logging.

    Cosmic Ray only negates conditions, which any test of the ordinary case detects."""

    def mutation_positions(self, node: NodeOrLeaf) -> Iterator[tuple[tuple[int, int], tuple[int, int]]]:
        for _ in _list_replacements(node):
            yield node.start_pos, node.end_pos

    def mutate(self, node: NodeOrLeaf, index: int) -> NodeOrLeaf:
        return parso.parse(node.get_first_leaf().prefix + _list_replacements(node)[index])

    @classmethod
    def examples(cls) -> tuple[Example, ...]:
        return (Example("a and b", "True and b"),)


OPERATORS: Final = (RemoveRule(), *(get_operator(f"core/{name}")() for name in _CORE_OPERATORS))
