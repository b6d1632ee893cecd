"""Searches whose SQL and parameters differ each time, as a user of Quickwit's API can cause."""

from __future__ import annotations

import random
import string

from tests.support.documents import Document, tag


def random_word(rng: random.Random, length: int) -> str:
    return "".join(rng.choices(string.ascii_lowercase, k=length))


def crafted_patterns(rng: random.Random) -> list[str]:
    """Return 3 KB of index patterns that match nothing, and expand to many prefixes."""
    underscored = ["_".join(random_word(rng, 24) for _ in range(9)) + "*" for _ in range(13)]
    wildcards = [f"x{random_word(rng, 3)}*" for _ in range(rng.randrange(32))]
    exclusions = [f"-x{random_word(rng, 3)}*" for _ in range(rng.randrange(32))]
    return [*underscored, *wildcards, *exclusions]


def crafted_tags(rng: random.Random, size_bytes: int) -> Document:
    """Return a tag filter that matches nothing, and that is simple enough to become SQL."""

    def some_tags() -> list[Document]:
        return [tag(random_word(rng, 8), rng.random() < 0.5) for _ in range(rng.randrange(1, 4))]

    return {"And": [tag("x" * size_bytes), *some_tags(), {"Or": some_tags()}, {"Or": some_tags()}]}
