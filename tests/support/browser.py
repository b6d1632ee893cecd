"""Headless Chromium, for testing the status page and taking screenshots of it."""

from __future__ import annotations

import asyncio
import html
import re
import subprocess
import tempfile
from dataclasses import dataclass
from pathlib import Path

from tests.support.programs import find_program

_OPTIONS = (
    "--headless",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-background-networking",
    "--hide-scrollbars",
    # Let the page's script run, without waiting in real time.
    "--virtual-time-budget=900",
)


@dataclass(frozen=True)
class RenderedPage:
    """The markup of the page's `header` and `main` elements after its script has run."""

    header: str
    markup: str

    def text(self, section_id: str) -> str:
        """Return the text of a section, with normalized whitespace."""
        match = re.search(f'<section id="{section_id}".*?</section>', self.markup, re.DOTALL)
        assert match is not None, self.markup
        return " ".join(html.unescape(re.sub("<[^>]*>", " ", match[0])).split())


async def run_chromium(url: str, *options: str) -> subprocess.CompletedProcess[str]:
    """Open `url` with a fresh profile. `options` must include an action such as `--screenshot`."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        command: list[str | Path] = [
            find_program("chromium"),
            *_OPTIONS,
            f"--user-data-dir={profile}",
            *options,
            url,
        ]
        return await asyncio.to_thread(
            subprocess.run, command, capture_output=True, text=True, check=True, timeout=90
        )


async def render_page(url: str) -> RenderedPage:
    """Load the status page, and fail on any script error or content security policy violation."""
    result = await run_chromium(url, "--dump-dom", "--enable-logging=stderr")
    assert [line for line in result.stderr.splitlines() if ":CONSOLE" in line] == []
    # The element has a `hidden` attribute until the first status has been rendered.
    match = re.search(
        '(<header>.*</header>).*(<main id="main">.*</main>)', result.stdout, re.DOTALL
    )
    assert match is not None, result.stderr
    return RenderedPage(header=match[1], markup=match[2])
