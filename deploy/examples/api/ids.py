#!/usr/bin/env python3
"""Convert a 16-byte ID between the text that holdfastctl shows and the base64 that grpcurl uses."""

import argparse
import base64

ALPHABET = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"
TEXT_LENGTH = 26
BYTE_LENGTH = 16


def to_text(raw: bytes) -> str:
    """Encode an ID from the API as a ULID."""
    if len(raw) != BYTE_LENGTH:
        raise ValueError(f"an ID has {BYTE_LENGTH} bytes")
    number = int.from_bytes(raw, "big")
    return "".join(ALPHABET[(number >> 5 * place) & 31] for place in reversed(range(TEXT_LENGTH)))


def to_bytes(text: str) -> bytes:
    """Decode a ULID for the API."""
    number = 0
    for character in text.upper():
        number = number * 32 + ALPHABET.index(character)
    return number.to_bytes(BYTE_LENGTH, "big")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("id", help="a job, snapshot or vault ID in either form")
    given: str = parser.parse_args().id
    try:
        if len(given) == TEXT_LENGTH:
            print(base64.b64encode(to_bytes(given)).decode())
        else:
            print(to_text(base64.b64decode(given, validate=True)))
    except (ValueError, OverflowError):
        parser.error(f"{given!r} is not a valid ID")


if __name__ == "__main__":
    main()
