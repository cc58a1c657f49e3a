"""Header compression (RFC 7541) without a dynamic table, which the client disables in its settings."""

from __future__ import annotations

from collections.abc import Iterable

# Appendix A of the RFC. An entry is a name, or a name and a value.
_STATIC_ENTRIES = """
:authority :method=GET :method=POST :path=/ :path=/index.html :scheme=http :scheme=https :status=200 :status=204
:status=206 :status=304 :status=400 :status=404 :status=500 accept-charset accept-encoding=gzip,deflate
accept-language accept-ranges accept access-control-allow-origin age allow authorization cache-control
content-disposition content-encoding content-language content-length content-location content-range content-type cookie
date etag expect expires from host if-match if-modified-since if-none-match if-range if-unmodified-since last-modified
link location max-forwards proxy-authenticate proxy-authorization range referer refresh retry-after server set-cookie
strict-transport-security transfer-encoding user-agent vary via www-authenticate
"""
_STATIC_TABLE = [entry.replace(",", ", ").partition("=")[::2] for entry in _STATIC_ENTRIES.split()]

# Appendix B: the length in bits of each byte's Huffman code. The code is canonical, so the lengths define it.
_CODE_LENGTHS = bytes.fromhex(
    "0d 17 1c 1c 1c 1c 1c 1c 1c 18 1e 1c 1c 1e 1c 1c 1c 1c 1c 1c 1c 1c 1e 1c 1c 1c 1c 1c 1c 1c 1c 1c"
    "06 0a 0a 0c 0d 06 08 0b 0a 0a 08 0b 08 06 06 06 05 05 05 06 06 06 06 06 06 06 07 08 0f 06 0c 0a"
    "0d 06 07 07 07 07 07 07 07 07 07 07 07 07 07 07 07 07 07 07 07 07 07 07 08 07 08 0d 13 0d 0e 06"
    "0f 05 06 05 06 05 06 06 06 05 07 07 06 06 06 05 06 07 06 05 05 06 07 07 07 07 07 0f 0b 0e 0d 1c"
    "14 16 14 14 16 16 16 17 16 17 17 17 17 17 18 17 18 18 16 17 18 17 17 17 17 15 16 17 16 17 17 18"
    "16 15 14 16 16 17 17 15 17 16 16 18 15 16 17 17 15 15 16 15 17 16 17 17 14 16 16 16 17 16 16 17"
    "1a 1a 14 13 16 17 16 19 1a 1a 1a 1b 1b 1a 18 19 13 15 1a 1b 1b 1a 1b 18 15 15 1a 1a 1c 1b 1b 1b"
    "14 18 14 15 16 15 15 17 16 16 19 19 18 18 1a 17 1a 1b 1a 1a 1b 1b 1b 1b 1b 1c 1b 1b 1b 1b 1b 1a"
)
_CODE_LENGTH_MAX = 30


class HpackError(Exception):
    """A header block is malformed."""


def _huffman_symbols() -> dict[int, int]:
    """Returns the byte of each code. A key has a leading 1 bit, which marks the length of its code."""
    symbols = {}
    code = 0
    for length in range(1, _CODE_LENGTH_MAX + 1):
        code <<= 1
        for symbol, symbol_length in enumerate(_CODE_LENGTHS):
            if symbol_length == length:
                symbols[1 << length | code] = symbol
                code += 1
    return symbols


_SYMBOLS = _huffman_symbols()


def _decode_huffman(encoded: bytes) -> bytes:
    decoded = bytearray()
    code = 1
    for byte in encoded:
        for shift in range(7, -1, -1):
            code = code << 1 | byte >> shift & 1
            if code in _SYMBOLS:
                decoded.append(_SYMBOLS[code])
                code = 1
        if code.bit_length() > _CODE_LENGTH_MAX:
            break
    # The padding is up to seven 1 bits.
    if code > 0xFF or code & code + 1:
        raise HpackError("invalid Huffman code")
    return bytes(decoded)


class _BlockReader:
    def __init__(self, block: bytes) -> None:
        self.block = block
        self.position = 0

    def take(self, count: int) -> bytes:
        self.position += count
        if self.position > len(self.block):
            raise HpackError("truncated header block")
        return self.block[self.position - count : self.position]

    def integer(self, first: int, prefix_max: int) -> int:
        value = first & prefix_max
        if value < prefix_max:
            return value
        for shift in range(0, 35, 7):
            [byte] = self.take(1)
            value += (byte & 0x7F) << shift
            if byte < 0x80:
                return value
        raise HpackError("integer out of range")

    def text(self) -> str:
        [first] = self.take(1)
        raw = self.take(self.integer(first, 0x7F))
        return (_decode_huffman(raw) if first & 0x80 else raw).decode(errors="replace")


def _static_entry(index: int) -> tuple[str, str]:
    if not 1 <= index <= len(_STATIC_TABLE):
        raise HpackError(f"unknown table index {index}")
    return _STATIC_TABLE[index - 1]


def decode(block: bytes) -> dict[str, str]:
    """Returns the headers of a block. The last value of a repeated name wins."""
    reader = _BlockReader(block)
    headers = {}
    while reader.position < len(block):
        [first] = reader.take(1)
        if first & 0x80:
            name, value = _static_entry(reader.integer(first, 0x7F))
        elif first & 0xE0 == 0x20:
            # An update of the dynamic table's size.
            reader.integer(first, 0x1F)
            continue
        else:
            index = reader.integer(first, 0x3F if first & 0x40 else 0x0F)
            name = _static_entry(index)[0] if index else reader.text()
            value = reader.text()
        headers[name] = value
    return headers


def encode(headers: Iterable[tuple[str, str]]) -> bytes:
    """Encodes headers as literals that proxies must not index, because one of them is the token."""
    block = bytearray()
    for header in headers:
        block.append(0x10)
        for text in header:
            raw = text.encode()
            block.append(min(len(raw), 0x7F))
            rest = len(raw) - 0x7F
            while rest > 0x7F:
                block.append(rest & 0x7F | 0x80)
                rest >>= 7
            if rest >= 0:
                block.append(rest)
            block += raw
    return bytes(block)
