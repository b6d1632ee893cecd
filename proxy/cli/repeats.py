"""Options that reject a repeat, of which click would keep only the last value."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import click

F = TypeVar("F", bound=Callable[..., Any])


def single_option(*names: str, default: str | None = None, **settings: Any) -> Callable[[F], F]:
    """Declare an option that takes one value. The arguments are those of `click.option`."""

    def only_value(
        ctx: click.Context, option: click.Parameter, values: tuple[object, ...]
    ) -> object:
        if len(values) > 1 and not ctx.resilient_parsing:
            ctx.fail(f"{option.opts[0]} can be given only once")
        return values[0] if values else default

    return click.option(*names, multiple=True, callback=only_value, **settings)
