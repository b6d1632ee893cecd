"""Log lines on standard error, for people or as JSON, with every secret removed.

An event is logged as `log.info("node is ready", extra={"role": ...})`; the fields of `extra` become
keys of the line. A line written for a call has its request ID, and its trace ID if there is one.
Facts: the names of the levels are Quickwit's.
"""

from __future__ import annotations

import json
import logging
import sys
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Final, TextIO

from proxy.redaction import redact
from proxy.telemetry.calls import current_call

_STANDARD: Final = {*vars(logging.makeLogRecord({})), "message", "asctime"}
_LEVELS: Final = logging.getLevelNamesMapping() | {"TRACE": logging.DEBUG, "OFF": logging.FATAL + 1}
# At debug level these repeat what our own lines say.
_NOISY: Final = ("asyncio", "aiohttp")
# asyncio reports this as an error after asyncpg was told to give up an attempt to connect.
_ABANDONED: Final = "exception=ConnectionError('unexpected connection_lost() call')"
# A warning that repeats is written once in so many seconds.
_REPEAT_INTERVAL: Final = 10.0


def configure_logs(
    log_format: str = "console",
    level: str = "info",
    secrets: Iterable[str] = (),
    stream: TextIO | None = None,
) -> None:
    """Send the logs of this process to `stream`, by default standard error.

    `log_format` is `console` or `json`, `level` like `info` or `info,proxy.client=debug`.
    """
    handler = logging.StreamHandler(stream or sys.stderr)
    handler.setFormatter(_Formatter(is_json=log_format == "json", secrets=tuple(secrets)))
    handler.addFilter(lambda record: _ABANDONED not in str(record.msg))
    handler.addFilter(_RepeatFilter())
    logging.basicConfig(handlers=[handler], force=True)
    ours = [name for name in logging.root.manager.loggerDict if name.startswith("proxy")]
    levels = dict.fromkeys(ours, logging.NOTSET) | {"": logging.INFO}
    for item in level.split(","):
        module, _, name = item.rpartition("=")
        levels[module] = _LEVELS[name.upper()]
    levels |= dict.fromkeys(_NOISY, max(logging.INFO, levels[""]))
    # With a trace for each attempt to connect, of which we tell in a line.
    levels["asyncpg.pool"] = logging.ERROR
    levels["proxy.audit"] = logging.INFO
    for module, number in levels.items():
        logging.getLogger(module).setLevel(number)


def _fields(record: logging.LogRecord) -> dict[str, object]:
    return {key: value for key, value in vars(record).items() if key not in _STANDARD}


class _RepeatFilter(logging.Filter):
    """Holds back warnings and errors that repeat; the next one that is written counts them."""

    def __init__(self) -> None:
        super().__init__()
        self._written: dict[tuple[object, ...], tuple[float, int]] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        if record.levelno < logging.WARNING:
            return True
        # Numbers differ each time.
        texts = [value for value in _fields(record).values() if isinstance(value, str)]
        error = record.exc_info and record.exc_info[0]
        event = (record.name, record.getMessage(), error, *texts)
        written, repeated = self._written.get(event, (0.0, 0))
        # Less than 0 after the clock was set back.
        if 0 <= record.created - written < _REPEAT_INTERVAL:
            self._written[event] = (written, repeated + 1)
            return False
        if len(self._written) > 1000:
            self._written.clear()
        self._written[event] = (record.created, 0)
        if repeated:
            record.repeated = repeated
        return True


class _Formatter(logging.Formatter):
    def __init__(self, *, is_json: bool, secrets: tuple[str, ...]) -> None:
        super().__init__()
        self._is_json = is_json
        self._secrets = secrets

    def format(self, record: logging.LogRecord) -> str:
        fields = {key: self._clean(value) for key, value in _fields(record).items()}
        if (call := current_call.get()) is not None:
            fields["request_id"] = call.request_id
            if call.trace_id:
                fields["trace_id"] = call.trace_id
        time = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")
        level = "WARN" if record.levelno == logging.WARNING else record.levelname
        message = self._clean(record.getMessage())
        trace = self._clean(self.formatException(record.exc_info)) if record.exc_info else ""
        if self._is_json:
            line = {"timestamp": time, "level": level, "target": record.name, "message": message}
            line |= fields | ({"exception": trace} if trace else {})
            return json.dumps(line, ensure_ascii=False)
        shown = "".join(f" {key}={_quoted(str(value))}" for key, value in fields.items())
        line_of_text = f"{time} {level:<5} {record.name}: {_on_one_line(str(message))}{shown}"
        return f"{line_of_text}\n{trace}" if trace else line_of_text

    def _clean(self, value: object) -> object:
        is_harmless = value is None or isinstance(value, bool | int | float)
        return value if is_harmless else redact(str(value), self._secrets)


def _on_one_line(text: str) -> str:
    return text if text.isprintable() else json.dumps(text, ensure_ascii=False)[1:-1]


def _quoted(text: str) -> str:
    is_plain = text.isprintable() and text and not set(text) & set(' "=')
    return text if is_plain else json.dumps(text, ensure_ascii=False)
