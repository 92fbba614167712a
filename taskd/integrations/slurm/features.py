"""Parses the --constraint option into the labels that a machine must have."""

import re

CLAUSES_MAX = 24
_ADVICE = "specify labels joined by & or |, such as ssd&(a100|h100)"
_LABEL = r"[A-Za-z0-9_](?:[A-Za-z0-9._/-]*[A-Za-z0-9_])?"

# A condition in conjunctive normal form: a machine needs at least one label from each clause.
Clauses = list[list[str]]


def parse_constraints(text: str) -> list[str]:
    """Convert a Slurm feature expression into task constraints. Raises ValueError.

    As in Slurm, operators apply from left to right. For a single-node job, brackets are equivalent to parentheses.
    """
    normalized = re.sub(r"\*1\b", "", text).translate(str.maketrans("[],", "()&", " "))
    if not normalized:
        return []
    tokens = re.findall(r"[()&|]|[^()&|]+", normalized)[::-1]
    clauses = _parse_expression(tokens)
    if tokens:
        raise ValueError(_ADVICE)
    return ["|".join(dict.fromkeys(clause)) for clause in clauses]


def _parse_expression(tokens: list[str]) -> Clauses:
    """Parse operands joined by & and |, and return them in conjunctive normal form. Raises ValueError.

    `tokens` is a stack with the next token last. Consumed tokens are popped.
    """
    clauses = _parse_operand(tokens)
    while tokens and tokens[-1] in ("&", "|"):
        operator = tokens.pop()
        operand_clauses = _parse_operand(tokens)
        clauses = clauses + operand_clauses if operator == "&" else _disjunction(clauses, operand_clauses)
        if len(clauses) > CLAUSES_MAX:
            raise ValueError(
                "the expression is too long: give the suitable machines a common label, and use that label"
            )
    return clauses


def _disjunction(first: Clauses, second: Clauses) -> Clauses:
    """Return the clauses of `first | second`, by the distributive law: (a & b) | c is (a | c) & (b | c)."""
    return [left + right for left in first for right in second]


def _parse_operand(tokens: list[str]) -> Clauses:
    """Pop and parse one feature or parenthesized expression of --constraint from the `tokens` stack.

    The result is in conjunctive normal form: a machine needs one label from each inner list. Raises ValueError.
    """
    token = tokens.pop() if tokens else ""
    if token != "(":  # noqa: S105 - a lexical token
        return [[_feature_label(token)]]
    clauses = _parse_expression(tokens)
    if not tokens or tokens.pop() != ")":
        raise ValueError(_ADVICE)
    return clauses


def _feature_label(feature: str) -> str:
    """Return the label for a feature, replacing colons (invalid in labels) with dots. Raises ValueError."""
    name = feature.replace(":", ".")
    if re.fullmatch(_LABEL, name) is None:
        raise ValueError(_ADVICE)
    return name
