"""Shows in which threads a function runs."""

from __future__ import annotations

import threading
from types import ModuleType

import pytest


def record_threads(
    monkeypatch: pytest.MonkeyPatch, module: ModuleType, name: str
) -> list[threading.Thread]:
    """Return a list to which each call of a module's function appends its thread."""
    threads = []
    function = getattr(module, name)

    def record(*arguments: object) -> object:
        threads.append(threading.current_thread())
        return function(*arguments)

    monkeypatch.setattr(module, name, record)
    return threads
