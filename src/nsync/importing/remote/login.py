"""Finds the credentials for a source: in the options, and then in a client's rucio.cfg.

The configuration of this Rucio is never used, so its password cannot reach another one.
"""

from __future__ import annotations

import configparser
import io
import os
import ssl
from pathlib import Path
from typing import NamedTuple, Optional
from urllib.parse import urlsplit

from nsync.common import files, net
from nsync.common.net import HttpPolicy
from nsync.errors import ConfigError
from nsync.instance.options import without_comment
from nsync.transport.http.tls import is_loopback

SECRET_BYTES_MAX = 16 << 10
"""Limits a password or token. Web servers take no longer header."""

_WAYS = "give --user with --password-file, --cert, --token-file or --client-config"


class SourceLogin(NamedTuple):
    """Says how to log in at a source. Files are read at each login, so they can be renewed."""

    auth_url: Optional[str] = None
    account: Optional[str] = None
    vo: Optional[str] = None
    user: Optional[str] = None
    password_file: Optional[Path] = None
    cert: Optional[Path] = None
    key: Optional[Path] = None
    token_file: Optional[Path] = None
    ca: Optional[Path] = None
    password: Optional[str] = None
    grid_ca: Optional[Path] = None
    """The authorities of X509_CERT_DIR. They are trusted beside the others."""

    def __repr__(self) -> str:
        return f"SourceLogin(account={self.account!r})"


def completed(given: SourceLogin, url: str, client_config: Optional[Path]) -> SourceLogin:
    """Returns `given` with what it lacks from a client's rucio.cfg. Raises ConfigError unless the
    result is one usable and safe way to log in."""
    login = given if client_config is None else _with_config(given, url, client_config)
    ways = [way for way in (login.user, login.cert, login.token_file) if way is not None]
    if len(ways) != 1:
        raise ConfigError(f"exactly one way to log in at {url} is needed: {_WAYS}")
    if login.user is not None and login.password is None and login.password_file is None:
        raise ConfigError(f"the password of {login.user} is missing: give --password-file, or set $NSYNC_PASSWORD")
    if (login.key and not login.cert) or (login.password_file and not login.user):
        raise ConfigError("--key needs --cert, and --password-file needs --user")
    for address in (url, login.auth_url or url):
        _require_tls(address)
    if login.cert is not None:
        _check_certificate(login.cert, login.key)
    if given.ca is None:
        login = _with_grid_authorities(login)
    for authorities in filter(None, (login.ca, login.grid_ca)):
        net.trusting(authorities)  # raises now, and not at the first request
    return login


def secret_in(path: Path) -> str:
    """Returns the password or token in a file. Raises ConfigError."""
    text = files.read_text(path).strip()
    if not text or len(text) > SECRET_BYTES_MAX or not text.isprintable():
        raise ConfigError(f"{path} should contain one line, with only the password or the token")
    return text


def _require_tls(url: str) -> None:
    """Raises ConfigError if a password or a token would leave this host without TLS."""
    try:
        parts = urlsplit(url)
    except ValueError as error:
        raise ConfigError(f"{url!r} is not an address: {error}") from error
    if parts.scheme == "https":
        return
    if not is_loopback(parts.hostname):
        raise ConfigError(
            f"{url} would get your password or token without TLS; give its address with https://, or that of a tunnel"
            " on 127.0.0.1"
        )
    if net.proxy_for(HttpPolicy.IMPORT_SOURCE, url) is not None:
        raise ConfigError(
            f"the proxy of your shell would get your password or token for {url} without TLS; add {parts.hostname} to"
            " no_proxy"
        )


def _with_grid_authorities(login: SourceLogin) -> SourceLogin:
    """Adds X509_CERT_DIR. Rucio's client then ignores `ca_cert`, so that file need not exist.

    The other authorities stay trusted, since the variable may be set only for this site's storage.
    """
    named = os.environ.get("X509_CERT_DIR")
    if not named or not Path(named).exists():
        return login
    has_ca = login.ca is not None and login.ca.exists()
    return login._replace(grid_ca=Path(named), ca=login.ca if has_ca else None)


def _check_certificate(cert: Path, key: Optional[Path]) -> None:
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_cert_chain(cert, key, password="")
    except OSError as error:
        raise ConfigError(
            f"{cert} cannot be used ({error}); give a proxy, or a certificate in PEM and with --key its key, which"
            " must have no passphrase"
        ) from error


def _with_config(given: SourceLogin, url: str, path: Path) -> SourceLogin:
    """Fills the fields that `given` lacks from a client's rucio.cfg. Its way to log in is used only
    if `given` has none. Raises ConfigError, also if the file is for another server."""
    client = _client_section(path)
    client.update({key: without_comment(client[key]) for key in ("rucio_host", "auth_host") if key in client})
    if client.get("rucio_host", url).startswith(('"', "'")):
        raise ConfigError(f"{path} has its rucio_host in quotation marks; Rucio takes values without them")
    if client.get("rucio_host", url).rstrip("/") != url:
        raise ConfigError(f"{path} is for {client['rucio_host']}, and not for {url}; give that address")
    configured = SourceLogin(
        client.get("auth_host"), client.get("account"), client.get("vo"), ca=_path(client.get("ca_cert"))
    )
    if not (given.user or given.cert or given.token_file):
        configured = _with_way(configured, client, path)
    return SourceLogin._make(other if mine is None else mine for mine, other in zip(given, configured))


def _client_section(path: Path) -> dict[str, str]:
    """Returns the options of [client] that have a value. Raises ConfigError, without the parser's
    own text: that may quote the password."""
    parser = configparser.ConfigParser(interpolation=None)
    try:
        parser.read_file(io.StringIO(files.read_text(path), newline=None))
        return {key: value for key, value in parser["client"].items() if value}
    except KeyError:
        cause = "it is not a rucio.cfg with a section [client]"
    except configparser.MissingSectionHeaderError as error:
        cause = f"it is not a rucio.cfg with a section [client], or line {error.lineno} comes before that section"
    except configparser.ParsingError as error:
        cause = f"line {error.errors[0][0]} is not NAME = VALUE; correct it, or begin it with #"
    except (configparser.DuplicateOptionError, configparser.DuplicateSectionError) as error:
        cause = f"line {error.lineno} repeats an option or a section; keep one"
    raise ConfigError(f"{path} cannot be used: {cause}")


def _with_way(login: SourceLogin, client: dict[str, str], path: Path) -> SourceLogin:
    """Adds the credentials for the `auth_type` of a section [client]. Raises ConfigError."""
    way = client.get("auth_type")
    if way == "userpass":
        return login._replace(user=client.get("username"), password=client.get("password"))
    if way == "x509":
        return login._replace(cert=_path(client.get("client_cert")), key=_path(client.get("client_key")))
    if way == "x509_proxy":
        usual = os.environ.get("X509_USER_PROXY") or f"/tmp/x509up_u{os.geteuid()}"  # noqa: S108 - as Rucio's client
        return login._replace(cert=_path(client.get("client_x509_proxy", usual)))
    if "auth_token_file_path" in client:
        return login._replace(token_file=_path(client["auth_token_file_path"]))
    if way is None:
        raise ConfigError(f"{path} has no auth_type in [client]; add it, or {_WAYS}")
    raise ConfigError(
        f"{path} has auth_type = {way}, and nsync can use only userpass, x509 and x509_proxy; log in with Rucio's"
        " client, and add --token-file with the file of its token"
    )


def _path(text: Optional[str]) -> Optional[Path]:
    return None if text is None else Path(os.path.expandvars(text)).expanduser()
