"""Commands that reject a repeated option, of which click would keep only the last value."""

from __future__ import annotations

from collections import Counter

import click


class Command(click.Command):
    """A command whose options can be repeated only if they are flags or have `multiple` set."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments as click does, and then check for repeats."""
        # The parser consumes its list.
        remaining = super().parse_args(ctx, args.copy())
        # Only click's internal parser, which click 9 removes, reports every occurrence.
        # Workaround for click 8.5.1: see `test_option_with_one_value_cannot_be_repeated`.
        _, _, occurrences = self.make_parser(ctx).parse_args(args)
        for option, count in Counter(occurrences).items():
            takes_one = isinstance(option, click.Option) and not (option.is_flag or option.multiple)
            if takes_one and count > 1 and not ctx.resilient_parsing:
                ctx.fail(f"{option.opts[0]} can be given only once")
        return remaining


class Group(Command, click.Group):
    """A group that applies the same rule to itself and to everything in it."""

    command_class = Command
    group_class = type
