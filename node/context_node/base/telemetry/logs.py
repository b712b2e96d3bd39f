"""Formats structured logs as JSON or as plain text.

Log with the standard library, and pass an event name and any other fields in `extra`:

    logger.warning("lost the connection to node %d", node, extra={"event": "peer_lost", "shard": 3})

docs/reference/log-events.md lists the event names. Never log the contents of messages, or keys.
"""

import logging
import sys
import traceback
from datetime import UTC, datetime
from typing import Any, Literal, TextIO

import msgspec

_STANDARD = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime"}


def extra_fields(record: logging.LogRecord) -> dict[str, Any]:
    """Return the `extra=` argument of the call that made this record."""
    return {name: value for name, value in vars(record).items() if name not in _STANDARD}


def log_unexpected(logger: logging.Logger, work: str, error: BaseException) -> None:
    """Log the type and traceback of an unexpected exception. `work` names the task that failed,
    such as "the archiver". The exception's message is omitted, because it could contain a
    connection URI or text from a chat."""
    logger.error(
        "unexpected error in %s: %s\n%s",
        work,
        type(error).__name__,
        "".join(traceback.format_tb(error.__traceback__)),
        extra={"event": "internal_error"},
    )


class JsonFormatter(logging.Formatter):
    """Formats each log record as one line of JSON, with its time, level, logger, event name and any
    `extra` fields."""

    def format(self, record: logging.LogRecord) -> str:
        fields = extra_fields(record)
        name, text = fields.pop("event", None), record.getMessage()
        line: dict[str, Any] = {
            "time": datetime.fromtimestamp(record.created, UTC)
            .isoformat(timespec="milliseconds")
            .replace("+00:00", "Z"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "event": name or text,
            **({"message": text} if name else {}),
        }
        line.update({name: value for name, value in fields.items() if name not in line})
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        try:
            return msgspec.json.encode(line, enc_hook=str).decode()
        except UnicodeEncodeError:
            # A field has a lone surrogate. Escape it rather than lose the event.
            return msgspec.json.encode(
                {name: ascii(value) for name, value in line.items()}
            ).decode()


class ConsoleFormatter(logging.Formatter):
    """Formats each log record for a terminal, as its time, level and message followed by any
    `extra` fields as `name=value`."""

    def format(self, record: logging.LogRecord) -> str:
        time = datetime.fromtimestamp(record.created).astimezone().strftime("%H:%M:%S")
        fields = sorted(extra_fields(record).items(), key=lambda field: field[0] == "event")
        pairs = "".join(f" {name}={value}" for name, value in fields)
        text = f"{time} {record.levelname.lower():7} {record.getMessage()}{pairs}"
        return f"{text}\n{self.formatException(record.exc_info)}" if record.exc_info else text


def configure_logging(
    log_format: Literal["json", "console"] | str, level: str, stream: TextIO | None = None
) -> None:
    """Send all logs of the process to `stream` (default: standard error). Call once, at startup."""
    handler = logging.StreamHandler(stream if stream is not None else sys.stderr)
    handler.setFormatter(JsonFormatter() if log_format == "json" else ConsoleFormatter())
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.upper())
    # aiohttp's access log has another format. The setting access_log controls ours.
    logging.getLogger("aiohttp.access").setLevel(logging.WARNING)
    logging.getLogger("pypdf").setLevel(logging.CRITICAL)  # Its warnings quote users' files.
