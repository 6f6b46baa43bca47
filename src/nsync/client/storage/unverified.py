"""Connects to a host whose certificate cannot be verified, and says what its user can do."""

from __future__ import annotations

import os
import shlex
import socket
import ssl
import struct
from contextlib import suppress
from pathlib import Path
from typing import Any, Optional
from urllib.parse import urlsplit

_UNKNOWN_CA = (2, 18, 19, 20, 21)
"""OpenSSL's codes for a chain that ends at no trusted CA (x509_vfy.h)."""
_XROOTD_GREETING = struct.pack(">12x2I", 4, 2012) + struct.pack(">2xHI2B14x", 3006, 0x500, 0x06, 0x03)
"""XRootD's handshake, and its request kXR_protocol for a login over TLS (XProtocol.hh)."""
_XROOTD_ANSWER = struct.Struct(">28xI")
_XROOTD_HAS_TLS = 1 << 31
WAIT_S = 10
"""Limits each step of a connection that only looks at a certificate."""


def why_unverified(host: str, cause: Exception) -> str:
    """Describes an error of the verification."""
    return f"the certificate of the storage at {host} cannot be verified ({getattr(cause, 'verify_message', cause)})"


def _grid_folder() -> Path:
    return Path(os.environ.get("X509_CERT_DIR") or "/etc/grid-security/certificates").absolute()


def _trusting_command() -> str:
    """Returns a shell command that trusts ca.pem beside the CAs that are trusted now.

    Their folder may be shared or read-only, so a new one links its files, which keeps revocation
    lists current. The links come last, since `rehash` would remove them.
    """
    folders = [_grid_folder()]
    if not os.environ.get("X509_CERT_DIR") and (system := ssl.get_default_verify_paths().capath):
        folders.append(Path(system).absolute())  # once the variable is set, Rucio's client trusts nothing else
    files = " ".join(f"{shlex.quote(str(folder))}/*" for folder in folders if any(folder.glob("*")))
    new = 'd=$(mktemp -d ~/ca.XXXXXX) && openssl x509 -in ca.pem -out "$d/ca.pem" && openssl rehash "$d"'
    export = 'export X509_CERT_DIR="$d"'
    if not files:
        return f"{new} && {export}"
    return f'{new} && {{ ln -s {files} "$d" 2>/dev/null; {export}; }}'  # a name may occur twice


class UnverifiedTls(ssl.SSLContext):
    """Accepts any certificate, and remembers the last one. It serves one host."""

    _why: str
    _lacks_ca: bool
    _certificate: Optional[bytes] = None

    @classmethod
    def after(cls, host: str, cause: Exception) -> UnverifiedTls:
        """Returns a context for a host whose verification has failed with `cause`."""
        tls = cls(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
        tls._why, tls._lacks_ca = why_unverified(host, cause), getattr(cause, "verify_code", None) in _UNKNOWN_CA
        return tls

    def wrap_socket(self, *arguments: Any, **options: Any) -> ssl.SSLSocket:
        """Makes a connection, and notes the certificate that it shows."""
        connection = super().wrap_socket(*arguments, **options)
        self._certificate = connection.getpeercert(binary_form=True)
        return connection

    def advice(self) -> str:
        """Says why the host is not trusted, and how it can be."""
        if not self._lacks_ca:
            return f"{self._why}; tell the operator of the storage"
        advice = (
            f"{self._why}. Get the certificate of its CA, {self._issuer()}, from a source that you trust, save it as"
            f" ca.pem, and run '{_trusting_command()}'"
        )
        if os.environ.get("X509_CERT_DIR"):
            return advice
        return f"{advice}. Rucio's client then ignores ca_cert in rucio.cfg; if that names your own CA, add that CA too"

    def _issuer(self) -> str:
        from cryptography import x509  # it is slow to import

        try:
            return repr(x509.load_der_x509_certificate(self._certificate or b"").issuer.rfc4514_string())
        except ValueError:
            return "whose name cannot be read"


def xrootd_advice(host: str) -> Optional[str]:
    """Says why XRootD gets no verified TLS with SCHEME://HOST:PORT, and what to do; None if the
    cause may pass. XRootD has one error for all causes, so this connects by itself."""
    grid = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    grid.load_verify_locations(capath=_grid_folder())
    with suppress(OSError, struct.error):
        try:
            return None if _begins_tls(host, grid) else f"{host} has no TLS"
        except ssl.SSLCertVerificationError as error:
            _begins_tls(host, unverified := UnverifiedTls.after(host, error))
            return unverified.advice()
    return None


def _begins_tls(host: str, tls: ssl.SSLContext) -> bool:
    """Shakes hands with a server of XRootD. Returns False if it has no TLS."""
    parts = urlsplit(host)
    with socket.create_connection((parts.hostname, parts.port or 0), WAIT_S) as plain:
        plain.sendall(_XROOTD_GREETING)
        with plain.makefile("rb") as answer:
            (flags,) = _XROOTD_ANSWER.unpack(answer.read(_XROOTD_ANSWER.size))
        if not flags & _XROOTD_HAS_TLS:
            return False
        tls.wrap_socket(plain, server_hostname=parts.hostname).close()
    return True
