"""Text that would control a terminal, and the check that a command has escaped it."""

from __future__ import annotations

from typing import Final

# C0, DEL, C1, a line separator, bidirectional controls and an invisible tag, in a forged line.
HOSTILE: Final = "é\x1b]0;x\x07\r\x7f\x9b\x85\u2028\u202e\u2066\U000e0041\nforged"
ESCAPED: Final = r"é\u001b]0;x\u0007\r\u007f\u009b\u0085\u2028\u202e\u2066\udb40\udc41\nforged"


def assert_escaped(output: str) -> None:
    assert output.replace("\n", "").isprintable()
    assert "\nforged" not in output
    assert ESCAPED in output
