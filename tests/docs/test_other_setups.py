"""Checks that the guides' commands fail, and change nothing else, on a setup unlike ours."""

from __future__ import annotations

import re
from typing import Final

from tests.docs.pages import PAGES, ROOT

TEXTS: Final = {
    path: path.read_text("utf-8").replace("\\\n", "")
    for path in (*PAGES, *(ROOT / "config").rglob("*"))
    if path.suffix in (".md", ".txt", ".yaml")
}


def test_only_the_reader_chooses_the_chart_of_quickwits_release() -> None:
    """Helm would replace a wrapping chart or an edited copy, and delete what ours lacks."""
    pattern = r"helm (?:-n \S+ )?(?:upgrade|rollback) (?!(?:--install )?metastore-proxy )[^`\n]+"
    (command,) = (command for text in TEXTS.values() for command in re.findall(pattern, text))
    assert command.startswith("helm upgrade quickwit YOUR_CHART --version YOUR_VERSION ")
    assert re.findall(r"-f (\S+)", command) == ["YOUR_VALUES", "YOUR_COPY"]
    assert "--install" not in command
