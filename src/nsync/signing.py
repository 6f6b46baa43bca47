"""Signs and verifies with Ed25519 keys. No other module uses PyNaCl.

A key signs bytes for a *purpose* ("segment", "charter", "request"), so that a signature for one
purpose is never valid for another. A key file holds 64 hexadecimal digits, and is private
(`is_private`).
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Union

from nacl import signing
from nacl.exceptions import BadSignatureError

from nsync.common.files import UnreadableText, read_text, write_key
from nsync.errors import ConfigError

PUBLIC_BYTES = 32
SIGNATURE_BYTES = 64
KEY_CHECK_S = 2.0
"""How often the node looks whether its key file was replaced ('nsync key rotate')."""


class SigningKey:
    """Holds the private key of an instance, or a root key of an organisation."""

    def __init__(self, seed: bytes) -> None:
        self.seed = seed
        self._key = signing.SigningKey(seed)
        self.public: bytes = bytes(self._key.verify_key)

    def __repr__(self) -> str:
        return f"<SigningKey public={self.public.hex()}>"

    @classmethod
    def generate(cls) -> SigningKey:
        """Returns a new random key."""
        return cls(bytes(signing.SigningKey.generate()))

    @classmethod
    def load(cls, path: Union[str, Path]) -> SigningKey:
        """Reads the key from the file at `path`. Raises ConfigError if the file is missing or
        malformed, or if other users can read it."""
        path = Path(path)
        try:
            status = path.stat()
            seed = bytes.fromhex(read_text(path).strip())
        except FileNotFoundError as error:
            raise ConfigError(f"key file {path} does not exist; 'nsync charter keygen FILE' makes a new key") from error
        except OSError as error:
            raise ConfigError(f"key file {path} cannot be read: {error.strerror}") from error
        except UnreadableText as error:
            raise ConfigError(f"key file {path} should hold 64 hexadecimal digits, but {error.problem}") from error
        except ValueError as error:
            raise ConfigError(f"key file {path} does not hold 64 hexadecimal digits") from error
        if len(seed) != PUBLIC_BYTES:
            raise ConfigError(f"key file {path} holds {len(seed)} bytes instead of {PUBLIC_BYTES}")
        if not is_private(status):
            raise ConfigError(f"key file {path} {why_not_private(path, status)}")
        return cls(seed)

    def save(self, path: Union[str, Path]) -> None:
        """Writes the key to a new file at `path` with mode 600. Raises ConfigError if the file
        exists: a key is never overwritten."""
        write_key(Path(path), f"{bytes(self._key).hex()}\n".encode())

    def sign(self, purpose: str, message: bytes) -> bytes:
        """Returns the 64-byte signature of `message` for `purpose`."""
        return bytes(self._key.sign(_tagged(purpose, message)).signature)


class AbsentKey(SigningKey):
    """Stands for a key of which this host has only the public part."""

    def __init__(self, public: bytes) -> None:
        self.public = public

    def sign(self, purpose: str, message: bytes) -> bytes:
        """Raises ConfigError."""
        raise ConfigError(f"this needs the private key of {self.public.hex()}; name its file as [nsync] key")


def is_private(status: os.stat_result) -> bool:
    """Tells whether a file is fit to hold a private key: only its owner has access. One of root may
    also have mode 440, since Kubernetes gives a Secret to another user in no other way."""
    mode = status.st_mode & 0o777
    return not mode & 0o077 or (mode == 0o440 and status.st_uid == 0)


def why_not_private(path: Path, status: os.stat_result) -> str:
    """Returns the end of a sentence about a file that is not private."""
    return (
        f"can be read by other users (mode {status.st_mode & 0o777:o}); run 'chmod 600 {path}', or mount its Secret"
        " with defaultMode 0400"
    )


def verify(public: bytes, purpose: str, message: bytes, signature: bytes) -> bool:
    """Tells whether the owner of the key `public` signed `message` for `purpose`."""
    try:
        signing.VerifyKey(public).verify(_tagged(purpose, message), signature)
    except (BadSignatureError, ValueError, TypeError):
        return False
    return True


def _tagged(purpose: str, message: bytes) -> bytes:
    return b"nsync/" + purpose.encode("ascii") + b"\x00" + message
