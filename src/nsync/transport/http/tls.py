"""Makes the TLS contexts between peers. The manifests say which key a server must have.

    the manifest has for a peer    its server is trusted
    https:// and pins              if its key has one of the pins. Names, dates and authorities do
                                   not count
    https:// without pins          if its certificate is valid for the host name, by the authorities
                                   of this system. So a web proxy can end TLS
    http://                        always, but only a loopback address is called

A pin is the SHA-256 of the SubjectPublicKeyInfo of a certificate. Only the key matters. So a
certificate can be renewed without a new manifest, and a second pin can announce the next key before
it is used. The pin is compared within the handshake, when the server has proved that it holds the
key; nothing of a request is sent before. Callers show no certificate: they sign each request
(protocol.request_signature).

Shared scopes may be confidential and answers are unsigned, so the server must be authenticated. No
authority should decide who represents a member, and one of the federation would need an operator.
Pins are optional, since an operator may not control the keys of a proxy. A client certificate would
add nothing to signed requests, which also pass proxies. `cryptography` reads the certificate,
because a parser of our own might find another key than OpenSSL.
"""

from __future__ import annotations

import datetime
import hashlib
import ssl
from collections.abc import Collection
from ipaddress import ip_address
from pathlib import Path
from typing import Any, NamedTuple, Optional, Union
from urllib.parse import urlsplit

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
)

from nsync.common.files import read_text, write_key
from nsync.core.charter.charter import Instance
from nsync.errors import ConfigError
from nsync.signing import is_private, why_not_private

CERTIFICATE_DAYS = 36_500
"""How long a new certificate is valid. Peers compare its pin and ignore its dates. A new
manifest ends the use of a pin."""


def client_context(peer: Instance) -> Union[ssl.SSLContext, bool]:
    """Returns the value of aiohttp's `ssl` for calls to `peer`; True if none is needed."""
    if not peer.url.startswith("https://"):
        return True
    if not peer.tls:
        return _modern(ssl.create_default_context())
    context = _modern(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # the handshake of `_pinned` verifies
    context.sslobject_class = _pinned(frozenset(peer.tls))
    return context


def server_context(certificate: Path, key: Path, prefix: str = "") -> ssl.SSLContext:
    """Returns the TLS context for a server with this certificate and key. The names of their
    options begin with `prefix`. Raises ConfigError."""
    both = f"[nsync] {prefix}tls_cert = {certificate}, {prefix}tls_key = {key}"
    context = _modern(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
    try:
        status = key.stat()
        context.load_cert_chain(certificate, key, password=lambda: b"")  # prevents a prompt for a passphrase
    except ssl.SSLError as error:
        fix = "give the files that your CA has signed" if prefix else "if you remove both, 'nsync init' makes new ones"
        raise ConfigError(
            f"{both}: not a certificate and its key without a passphrase, in PEM ({error.reason or error}); {fix}"
        ) from error
    except OSError as error:
        raise ConfigError(f"{both}: {error.strerror}: {error.filename}") from error
    if not is_private(status):
        raise ConfigError(f"[nsync] {prefix}tls_key = {key} {why_not_private(key, status)}")
    return context


def pin(certificate: Path) -> bytes:
    """Returns the pin of the first certificate in a PEM file. Raises ConfigError."""
    try:
        return _pin(x509.load_pem_x509_certificate(read_text(certificate).encode()))
    except ValueError as error:
        raise ConfigError(f"{certificate} holds no certificate in PEM: {error}") from error


class NewCertificate(NamedTuple):
    """Holds a new key and its certificate, in PEM."""

    key: bytes
    certificate: bytes
    pin: bytes

    def save(self, directory: Path) -> None:
        """Writes `tls.key` (mode 600) and `tls.pem`. Raises ConfigError."""
        write_key(directory / "tls.key", self.key)
        write_key(directory / "tls.pem", self.certificate, 0o644)


def new_certificate(
    now: datetime.datetime, ip: Optional[str] = None, host_name: Optional[str] = None
) -> NewCertificate:
    """Returns a new key with a certificate, without writing a file. Peers need only its pin; other
    clients need it to name the address `ip`, or else the `host_name`."""
    return _certified(ec.generate_private_key(ec.SECP256R1()), now, ip, host_name)


def _certified(key: Any, now: datetime.datetime, ip: Optional[str], host_name: Optional[str]) -> NewCertificate:
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, host_name or "nsync")])
    builder = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(days=1))
        .not_valid_after(now + datetime.timedelta(days=CERTIFICATE_DAYS))
    )
    if ip is not None:
        builder = builder.add_extension(x509.SubjectAlternativeName([x509.IPAddress(ip_address(ip))]), critical=False)
    elif host_name is not None:
        builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(host_name)]), critical=False)
    certificate = builder.sign(key, hashes.SHA256())
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return NewCertificate(private, certificate.public_bytes(Encoding.PEM), _pin(certificate))


def make_certificate(directory: Path, now: datetime.datetime) -> bytes:
    """Writes a new key and its certificate to `directory`, and returns the pin. Raises
    ConfigError."""
    made = new_certificate(now)
    made.save(directory)
    return made.pin


def complete_certificate(directory: Path, now: datetime.datetime, ip: Optional[str] = None) -> None:
    """Makes `tls.pem` if it is missing. A `tls.key` stays, since peers may have pinned it. Raises
    ConfigError."""
    key_file, certificate = directory / "tls.key", directory / "tls.pem"
    if certificate.exists():
        return
    if not key_file.exists():
        new_certificate(now, ip).save(directory)
        return
    try:
        made = _certified(load_pem_private_key(read_text(key_file).encode(), None), now, ip, None)
    except (ValueError, TypeError) as error:
        raise ConfigError(f"{key_file} has no certificate, and is no usable key; delete it to get a new one") from error
    write_key(certificate, made.certificate, 0o644)


def why_not_called(peer: Instance) -> Optional[str]:
    """Returns why this instance does not call `peer`, or None. Without TLS others could read the
    traffic, unless the peer is on this host."""
    url = urlsplit(peer.url)
    if url.scheme == "https" or is_loopback(url.hostname):
        return None
    return (
        f"{peer.url} does not use TLS, and is not on this host; {peer.organisation} has to give {peer.name} an https://"
        " URL in its manifest"
    )


def listener_context(me: Instance, certificate: Optional[Path], key: Optional[Path]) -> Optional[ssl.SSLContext]:
    """Returns the TLS context with which this instance listens. Returns None if it listens without
    TLS, perhaps behind a proxy. Raises ConfigError."""
    if certificate is None and key is None:
        return None
    if certificate is None or key is None:
        raise ConfigError("[nsync] tls_cert and tls_key: set both, or neither if a proxy terminates TLS")
    if not me.url.startswith("https://"):
        raise ConfigError(
            f"[nsync] tls_cert is set, but its manifest has {me.url} for {me.name}: peers would call without TLS"
        )
    if me.tls and pin(certificate) not in me.tls:
        raise ConfigError(
            f"[nsync] tls_cert = {certificate} has the pin {pin(certificate).hex()}, which its manifest does not have"
            f" for {me.name}: no peer would trust it; the manifest has {', '.join(listed.hex() for listed in me.tls)}."
            " If the certificate is new, run 'nsync init' to add its pin, and then reload the node"
        )
    return server_context(certificate, key)


def is_accepted(me: Instance, certificate_pin: bytes) -> bool:
    """Tells whether the manifest lets this instance listen with a certificate of this pin."""
    return me.url.startswith("https://") and (not me.tls or certificate_pin in me.tls)


def _modern(context: ssl.SSLContext) -> ssl.SSLContext:
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_COMPRESSION | ssl.OP_NO_RENEGOTIATION
    return context


def _pinned(pins: frozenset[bytes]) -> type[ssl.SSLObject]:
    """Returns an ssl.SSLObject whose handshake fails unless the server's key has one of `pins`."""

    class Pinned(ssl.SSLObject):
        def do_handshake(self) -> None:
            super().do_handshake()
            if not is_pinned(self.getpeercert(binary_form=True), pins):
                raise ssl.SSLCertVerificationError(1, "the server's key has none of the pins that its manifest has")

    return Pinned


def is_pinned(certificate: Optional[bytes], pins: Collection[bytes]) -> bool:
    """Tells whether the key in the server's certificate (DER) has one of `pins`."""
    try:
        return certificate is not None and _pin(x509.load_der_x509_certificate(certificate)) in pins
    except (ValueError, UnsupportedAlgorithm):  # OpenSSL accepts more than cryptography
        return False


def _pin(certificate: x509.Certificate) -> bytes:
    key = certificate.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(key).digest()


def is_loopback(host: Optional[str]) -> bool:
    """Tells whether `host` names the machine itself."""
    try:
        return host == "localhost" or ip_address(host or "").is_loopback
    except ValueError:
        return False
