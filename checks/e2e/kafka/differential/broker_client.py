"""A client for one broker, which knows the identifiers that this broker has assigned."""

import socket
import struct
import time
from collections.abc import Callable, Iterator
from typing import Any

from kafka_codec import Codec, Input, Message, version_range

TIMEOUT_SECONDS = 60
RETRY_SECONDS = 0.02
# A leader or coordinator is not ready, is completing a transaction, or asks a producer to send its batch again.
TRANSIENT_ERRORS = {5, 6, 14, 15, 16, 19, 51}
CLIENT_ID = b"differential"


def entries_of(value: Any) -> Iterator[Message]:
    """Yields a message and all structs within it."""
    if isinstance(value, dict):
        yield value
        value = list(value.values())
    if isinstance(value, list):
        for item in value:
            yield from entries_of(item)


def error_codes(response: Message) -> list[int]:
    return [value for entry in entries_of(response) for name, value in entry.items() if name.endswith("ErrorCode")]


class PendingResponse:
    """The response to a request that has been sent."""

    def __init__(self, connection: socket.socket, codec: Codec) -> None:
        self._connection = connection
        self._codec = codec

    def wait(self) -> Message:
        with self._connection.makefile("rb") as stream:
            size = Input(stream.read(4)).unpack(">i")[0]
            source = Input(stream.read(size)[4:])
        if self._codec.definition["name"] != "ApiVersionsResponse":
            self._codec.skip_tagged_fields(source)
        return self._codec.decode(source)


class Broker:
    """In a request, a function stands for the value that it returns for this broker."""

    def __init__(self, address: str, definitions: dict[str, Message]) -> None:
        host, _, port = address.rpartition(":")
        self._address = (host, int(port))
        self._definitions = definitions
        self._connections: dict[str, socket.socket] = {}
        # Topic IDs, producer IDs, member IDs and epochs, by a name that both brokers share.
        self.symbols: dict[str, Any] = {}
        # The offset of the first record that each partition ever had.
        self.origins: dict[tuple[str, int], int] = {}
        self.advertised = {api["ApiKey"]: api for api in self.call("ApiVersions", 0, {})["ApiKeys"]}

    def versions(self, api: str) -> set[int]:
        """Returns the versions of an API that both the broker and the definitions have."""
        definition = self._definitions[f"{api}Request"]
        advertised = self.advertised.get(definition["apiKey"], {"MinVersion": 0, "MaxVersion": -1})
        offered = range(advertised["MinVersion"], advertised["MaxVersion"] + 1)
        return set(offered) & set(version_range(definition["validVersions"]))

    def send(self, api: str, version: int, request: Message, connection: str = "main") -> PendingResponse:
        if connection not in self._connections:
            self._connections[connection] = socket.create_connection(self._address, TIMEOUT_SECONDS)
        codec = Codec(self._definitions[f"{api}Request"], version)
        header = struct.pack(">hhih", codec.definition["apiKey"], version, 0, len(CLIENT_ID)) + CLIENT_ID
        frame = header + (b"\0" if codec.is_flexible else b"") + codec.encode(self._resolve(request))
        self._connections[connection].sendall(struct.pack(">i", len(frame)) + frame)
        return PendingResponse(self._connections[connection], Codec(self._definitions[f"{api}Response"], version))

    def call(self, api: str, version: int, request: Message) -> Message:
        """Returns the first response without a transient error."""

        def is_final(response: Message) -> bool:
            return TRANSIENT_ERRORS.isdisjoint(error_codes(response))

        return self.poll(api, version, request, is_final)

    def poll(self, api: str, version: int, request: Message, is_final: Callable[[Message], bool]) -> Message:
        """Repeats a request until its response satisfies `is_final`."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not is_final(response := self.send(api, version, request).wait()):
            if time.monotonic() > deadline:
                raise TimeoutError(f"{self._address} still responds to {api} with {response}")
            time.sleep(RETRY_SECONDS)
        return response

    def close(self) -> None:
        for connection in self._connections.values():
            connection.close()

    def _resolve(self, value: Any) -> Any:
        if callable(value):
            return value(self)
        if isinstance(value, dict):
            return {name: self._resolve(item) for name, item in value.items()}
        return [self._resolve(item) for item in value] if isinstance(value, list) else value


def symbol(name: str, fallback: Any = None) -> Callable[[Broker], Any]:
    """Stands for an identifier that each broker has assigned."""
    return lambda broker: broker.symbols.get(name, fallback)
