"""Encodes and decodes Kafka's primitive types and record batches, and frames requests on a connection.

It supports only the request versions that have no tagged fields.
"""

import socket
import struct
import time
from collections.abc import Callable, Iterable
from typing import NamedTuple, TypeVar

from nodes import STEP_TIMEOUT_S

NULL_STRING = struct.pack(">h", -1)
TRANSACTIONAL_ATTRIBUTE = 0x10
BATCH_HEADER_BYTES = 61
CRC32C_POLYNOMIAL = 0x82F63B78

T = TypeVar("T")


class Request(NamedTuple):
    api_key: int
    version: int
    body: bytes


class ProducerState(NamedTuple):
    id: int
    epoch: int
    sequence: int


class Reader:
    """Reads the fields of a response in order."""

    def __init__(self, data: bytes | memoryview) -> None:
        self.data = memoryview(data)
        self.position = 0

    def numbers(self, layout: str) -> tuple[int, ...]:
        """Read the big-endian integers that a format of `struct` describes."""
        values = struct.unpack_from(f">{layout}", self.data, self.position)
        self.position += struct.calcsize(f">{layout}")
        return values

    def int16(self) -> int:
        return self.numbers("h")[0]

    def int32(self) -> int:
        return self.numbers("i")[0]

    def string(self) -> str:
        """Read a string. A null string is returned as an empty one."""
        return str(self.take(max(self.int16(), 0)), "utf-8")

    def take(self, length: int) -> memoryview:
        self.position += length
        return self.data[self.position - length : self.position]

    def int32_array(self) -> tuple[int, ...]:
        return self.numbers(f"{self.int32()}i")

    def array(self, element: Callable[[], T]) -> list[T]:
        return [element() for _ in range(self.int32())]


class Connection:
    """A blocking connection to a node on loopback. Responses arrive in the order of their requests."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), STEP_TIMEOUT_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.stream = self.socket.makefile("rb")

    def close(self) -> None:
        self.stream.close()
        self.socket.close()

    def send(self, request: Request) -> None:
        self.socket.sendall(frame(request))

    def receive(self) -> Reader:
        response = Reader(self.read(Reader(self.read(4)).int32()))
        _correlation_id = response.int32()
        return response

    def call(self, request: Request) -> Reader:
        self.send(request)
        return self.receive()

    def read(self, length: int) -> bytes:
        data = self.stream.read(length)
        if len(data) < length:
            raise ConnectionResetError("the node closed the connection")
        return data


def frame(request: Request) -> bytes:
    header = struct.pack(">hhi", request.api_key, request.version, 0) + string("bench")
    return int32(len(header) + len(request.body)) + header + request.body


def int32(value: int) -> bytes:
    return struct.pack(">i", value)


def string(text: str) -> bytes:
    encoded = text.encode()
    return struct.pack(">h", len(encoded)) + encoded


def array(elements: Iterable[bytes]) -> bytes:
    encoded = list(elements)
    return int32(len(encoded)) + b"".join(encoded)


def varint(value: int) -> bytes:
    rest = (value << 1) ^ (value >> 63)
    encoded = bytearray()
    while rest >= 0x80:
        encoded.append(rest & 0x7F | 0x80)
        rest >>= 7
    return bytes([*encoded, rest])


def batch(value: bytes, producer: ProducerState | None = None, count: int = 1, attributes: int = 0) -> bytes:
    """Return a batch with `count` records that have the same value and no key."""
    records = b""
    for offset_delta in range(count):
        # The attributes and the timestamp delta are zero, and there are no headers.
        record = bytes(2) + varint(offset_delta) + varint(-1) + varint(len(value)) + value + varint(0)
        records += varint(len(record)) + record

    now_ms = time.time_ns() // 1_000_000
    producer = producer or ProducerState(-1, -1, -1)
    checked = struct.pack(">hiqqqhii", attributes, count - 1, now_ms, now_ms, *producer, count) + records
    # The leader epoch, the format's version and the checksum follow the base offset and the length.
    content = struct.pack(">ibI", -1, 2, crc32c(checked)) + checked
    return struct.pack(">qi", 0, len(content)) + content


def crc32c_of_byte(crc: int) -> int:
    for _ in range(8):
        crc = crc >> 1 ^ (CRC32C_POLYNOMIAL if crc & 1 else 0)
    return crc


CRC32C_TABLE = [crc32c_of_byte(byte) for byte in range(256)]


def crc32c(data: bytes) -> int:
    crc = 0xFFFFFFFF
    for byte in data:
        crc = CRC32C_TABLE[(crc ^ byte) & 0xFF] ^ crc >> 8
    return crc ^ 0xFFFFFFFF
