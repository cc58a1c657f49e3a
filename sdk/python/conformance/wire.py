"""The JSON forms of the conformance protocol."""

import base64
import json
import sys
from typing import Any

import weft

Json = dict[str, Any]


def emit(message: Json) -> None:
    sys.stdout.write(json.dumps(message) + "\n")
    sys.stdout.flush()


def encode(data: bytes) -> str:
    return base64.b64encode(data).decode()


def decode(text: str | None) -> bytes:
    return base64.b64decode(text or "")


def parse_event(event: Json) -> weft.Event:
    if "json" in event:
        return weft.Event.encode(weft.JsonSerializer(), event["json"], **_attributes(event))
    return weft.Event(None if event.get("null_data") else decode(event.get("data")), **_attributes(event))


def _attributes(event: Json) -> weft.EventOptions:
    return weft.EventOptions(
        key=decode(event.get("key")) or (b"" if event.get("empty_key") else None),
        id=event.get("id", ""),
        source=event.get("source", ""),
        type=event.get("type", ""),
        subject=event.get("subject", ""),
        content_type=event.get("content_type", ""),
        time_ms=event.get("time_ms", 0),
        headers=event.get("headers", {}),
        raw_headers=[
            (header["name"], None if header.get("value") is None else decode(header["value"]))
            for header in event.get("raw_headers", [])
        ],
        delay=event.get("delay_ms", 0) / 1000,
        replace=event.get("replace", False),
    )


def format_position(event: weft.StoredEvent) -> Json:
    return {"topic": event.topic, "partition": event.partition, "offset": event.offset}


def format_event(event: weft.Event) -> Json:
    fields = {
        "key": encode(event.key),
        "data": encode(event.data),
        "id": event.id,
        "source": event.source,
        "type": event.type,
        "subject": event.subject,
        "content_type": event.content_type,
        "time_ms": event.time_ms,
        "headers": event.headers,
        "raw_headers": [
            {"name": name, "value": None if raw is None else encode(raw)} for name, raw in event.raw_headers
        ],
        "empty_key": event.empty_key,
        "null_data": event.null_data,
    }
    if isinstance(event, weft.StoredEvent):
        fields.update(format_position(event))
    if isinstance(event, weft.Delivery):
        fields["attempt"] = event.attempt
    return fields


def format_error(error: BaseException) -> Json:
    if isinstance(error, weft.WeftError):
        return {"error": {"code": error.code, "retry": error.retry, "message": error.message}}
    return {"error": {"code": "INTERNAL", "retry": "NEVER", "message": repr(error)}}


def format_result(result: weft.Receipt | BaseException) -> Json:
    if isinstance(result, BaseException):
        return format_error(result)
    fields = {
        "partition": result.partition,
        "offset": result.offset,
        "ticket": result.ticket,
        "duplicate": result.duplicate,
        "handled": [
            {"group": entry.group, "outcome": entry.outcome, "result": encode(entry.result)} for entry in result.handled
        ],
    }
    return {name: value for name, value in fields.items() if value is not None}
