"""Access to optional values inside expressions, where an `assert` statement does not fit."""

from __future__ import annotations

from typing import TypeVar

T = TypeVar("T")


def present(value: T | None) -> T:
    """Return a value that must not be None."""
    if value is None:
        # `eventually` would retry after an `AssertionError`.
        raise TypeError("expected a value, got None")
    return value
