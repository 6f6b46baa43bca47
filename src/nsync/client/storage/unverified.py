"""Connects to a host whose certificate cannot be verified, and says what its user can do."""

from __future__ import annotations

import ssl
from typing import Any, Optional

_UNKNOWN_CA = (2, 18, 19, 20, 21)
"""OpenSSL's codes for a chain that ends at no trusted CA (x509_vfy.h)."""


def why_unverified(host: str, cause: Exception) -> str:
    """Describes an error of the verification."""
    return f"the certificate of {host} cannot be verified ({getattr(cause, 'verify_message', cause)})"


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
        return (
            f"{self._why}. Get the certificate of its CA, {self._issuer()}, from a source that you trust, put it into"
            " a folder, run 'openssl rehash FOLDER', and set X509_CERT_DIR=FOLDER"
        )

    def _issuer(self) -> str:
        from cryptography import x509  # it is slow to import

        try:
            return repr(x509.load_der_x509_certificate(self._certificate or b"").issuer.rfc4514_string())
        except ValueError:
            return "whose name cannot be read"
