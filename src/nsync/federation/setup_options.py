"""Checks the options of `nsync init` and `nsync join`, and completes them from rucio.cfg and the
manifest. Nothing is written here: `instance_setup` brings about the result."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple, Optional
from urllib.parse import urlsplit

from rucio.common.config import config_get

from nsync.core.charter import amendments, documents
from nsync.core.charter.charter import Charter, organisation_of
from nsync.core.charter.known_documents import KnownDocuments
from nsync.errors import ConfigError
from nsync.instance import mirrors_option, options
from nsync.instance.config import READERS_CERTIFICATE, READERS_KEY, READERS_LISTEN
from nsync.rucio_access.host.sidecar import is_sidecar
from nsync.rucio_bridge.outgoing.grants.mirror_grants import NONE
from nsync.transport.http import tls

READERS_BEHIND_PROXY = ("127.0.0.1", 8441)
READERS_OPTIONS = (READERS_LISTEN, READERS_CERTIFICATE, READERS_KEY)


class ReadersOptions(NamedTuple):
    """Holds --readers, --readers-listen, --readers-certificate and --readers-key."""

    url: Optional[str] = None
    listen: Optional[tuple[str, int]] = None
    certificate: Optional[Path] = None
    key: Optional[Path] = None


class SiteOptions(NamedTuple):
    """Holds what the operator says about this instance. The fields are the options of `nsync
    init`."""

    url: Optional[str] = None
    scopes: tuple[str, ...] = ()
    dois: tuple[str, ...] = ()
    name: Optional[str] = None
    listen: Optional[tuple[str, int]] = None
    by_proxy: bool = False
    certificate: Optional[Path] = None
    rucio: Optional[str] = None
    directory: Optional[Path] = None
    public: Optional[bool] = None
    """Turns the routes for readers on or off. None leaves them as they are."""
    guests: Optional[bool] = None
    """Admits or refuses the users of other instances. None leaves that as it is."""
    mirrors: Optional[str] = None
    """The value for `[nsync] mirrors`. None leaves it as it is."""
    readers: ReadersOptions = ReadersOptions()
    """Where a sidecar answers readers."""
    removed_pins: tuple[str, ...] = ()
    """The TLS pins to take out of the manifest, in hex."""


class DesiredSetup(NamedTuple):
    """Holds the same options, completed by rucio.cfg and the manifest."""

    name: str
    url: str
    listen: str
    by_proxy: bool
    """Tells whether a proxy terminates TLS, by --proxy or by rucio.cfg."""
    is_proxy_named: bool
    """Tells whether the operator has said --proxy."""
    certificate: Optional[Path]
    removed_pins: tuple[str, ...]
    rucio: Optional[str]
    scopes: tuple[str, ...]
    dois: tuple[str, ...]
    public: Optional[bool]
    guests: Optional[bool]
    mirrors: Optional[str]
    readers: Mapping[str, str]
    """The options for the port of a sidecar's readers, if they change."""
    derive_istape: bool = False
    """Whether to turn that option on. False leaves it as it is."""

    @property
    def organisation(self) -> str:
        """Returns the organisation that the instance belongs to."""
        return organisation_of(self.name)


def desired_setup(known: KnownDocuments, given: SiteOptions, has_documents: bool = True) -> DesiredSetup:
    """Completes the options of a command with what rucio.cfg and the documents say about this
    instance. A given option wins. `has_documents` tells whether the database is in a federation.
    Raises ConfigError."""
    _check_readers(given.readers, given.rucio, given.public)
    if given.guests and is_sidecar():
        raise ConfigError("a sidecar has no Rucio server at which guests could work; leave out --guests")
    name = _instance_name(given)
    charter = known.charter() if len(known) else None
    _require_same_name(name, charter, has_documents)
    url = given.url or _url_in_manifest(known, charter, name)
    scopes = given.scopes or _scopes_in_charter(charter, organisation_of(name))

    # A node that is configured without a certificate does not terminate TLS itself.
    configured_listen = configured_option("listen")
    by_proxy = given.by_proxy or (configured_listen is not None and not configured_option("tls_cert"))
    if given.listen:
        listen = options.address_text(*given.listen)
    else:
        listen = configured_listen or _default_address(url, by_proxy)

    mirrors = _mirrors_value(given.mirrors, charter, organisation_of(name))

    # The manifest lists a sidecar's address for readers where others have their Rucio server.
    rucio, public = given.rucio, given.public
    if given.readers.url is not None:
        rucio, public = given.readers.url, True

    return DesiredSetup(
        name=name,
        url=url,
        listen=listen,
        by_proxy=by_proxy,
        is_proxy_named=given.by_proxy,
        certificate=given.certificate,
        removed_pins=given.removed_pins,
        rucio=rucio,
        scopes=scopes,
        dois=given.dois,
        public=public,
        guests=given.guests,
        mirrors=mirrors,
        readers=_readers_section(given.readers, listen),
    )


def _instance_name(given: SiteOptions) -> str:
    """Returns --name, or else the configured name, or else the beginning of the first scope prefix.
    Raises ConfigError if that is no valid name."""
    name = given.name or configured_option("instance")
    if name is None and given.scopes:
        name = re.sub(r"[^a-z0-9].*", "", given.scopes[0].lower())
    if name is None or not documents.INSTANCE_NAME.fullmatch(name) or len(name) > documents.NAME_LENGTH_MAX:
        raise ConfigError(f"{name or 'this instance'} needs a name such as ska or ska-test; give it with --name")
    return name


def _require_same_name(name: str, charter: Optional[Charter], has_documents: bool) -> None:
    """Raises ConfigError if this Rucio is a member already, under another name."""
    configured_name = configured_option("instance")
    if configured_name is None or configured_name == name:
        return
    configured = None if charter is None else charter.by_name(configured_name)
    if configured is None:
        return
    if configured.is_closed and has_documents:
        raise ConfigError(
            f"--name {name}: this Rucio still has the tables of {configured_name}, which has left; run 'nsync bridge"
            " remove --tables' first"
        )
    if not configured.is_closed:
        raise ConfigError(
            f"--name {name}: this Rucio is the instance {configured_name!r} already, by [nsync] instance, and keeps"
            " its name; leave out --name. If rucio.cfg is the copy of another Rucio's, remove its section [nsync]"
        )


def _url_in_manifest(known: KnownDocuments, charter: Optional[Charter], name: str) -> str:
    """Returns the URL that the instance has so far. Raises ConfigError if it has none."""
    # `charter` also has the instances that only another line lists, and that line may name any URL.
    if charter is not None and name in amendments.instance_entries(known, organisation_of(name)):
        instance = charter.by_name(name)
        if instance is not None:
            return instance.url
    raise ConfigError("give --url https://HOST, where other instances reach your node, and --scope PREFIX")


def _scopes_in_charter(charter: Optional[Charter], organisation: str) -> tuple[str, ...]:
    """Returns the scope prefixes that an organisation has. Raises ConfigError if it has none."""
    member = None if charter is None else charter.organisation(organisation)
    if member is None or not member.scopes:
        raise ConfigError(
            f"give --scope PREFIX for the new organisation {organisation}, or add an instance to an existing"
            " one with --name ORGANISATION-SUFFIX"
        )
    return member.scopes


def _mirrors_value(given: Optional[str], charter: Optional[Charter], organisation: str) -> Optional[str]:
    """Returns --mirrors as rucio.cfg has it; None if it is not given. Raises ConfigError."""
    if given is None:
        return None
    allowed = mirrors_option.checked(f"--mirrors {given}", given, charter, organisation)
    return ", ".join(allowed) or NONE


def _default_address(url: str, by_proxy: bool) -> str:
    if by_proxy:
        return "127.0.0.1:8440"
    port = port_of(url)
    if url.startswith("https:"):
        return f"0.0.0.0:{port}"  # both IPv4 and IPv6
    return options.address_text("::1" if urlsplit(url).hostname == "::1" else "127.0.0.1", port)


def port_of(url: str) -> int:
    try:
        parts = urlsplit(url)
        return parts.port or {"http": 80, "https": 443}[parts.scheme]
    except (ValueError, KeyError) as error:  # an older nsync may have signed it
        raise ConfigError(f"{url!r} is not an address of a node; give --url https://HOST[:PORT]") from error


def configured_option(option: str) -> Optional[str]:
    """Returns an option of [nsync] in rucio.cfg; None if it is not set."""
    value: Optional[str] = config_get("nsync", option, raise_exception=False, default=None, check_config_table=False)
    return value


# ---- the readers of a sidecar


def _check_readers(readers: ReadersOptions, rucio: Optional[str], public: Optional[bool]) -> None:
    """Raises ConfigError unless these options fit each other, and this kind of instance."""
    has_readers_option = any(readers)
    if not is_sidecar():
        if has_readers_option:
            raise ConfigError("--readers is for a sidecar; here Rucio's server answers them: --public --rucio URL")
        return
    if rucio is not None:
        raise ConfigError(
            "a sidecar has no Rucio server; name your source in 'nsync import rucio URL', and the address for readers"
            " with --readers URL"
        )
    if readers.url is None and (has_readers_option or (public and not options.text(READERS_LISTEN, ""))):
        raise ConfigError("add --readers https://HOST[:PORT], the address at which readers reach this sidecar")
    if readers.url is not None and public is False:
        raise ConfigError("--readers lets readers in, and --no-public refuses them; give only one")


def _readers_section(readers: ReadersOptions, node_listen: str) -> dict[str, str]:
    """Returns the options of rucio.cfg for readers; none without --readers. Raises ConfigError."""
    if readers.url is None:
        return {}
    tls_files = _readers_tls_files(readers, readers.url)
    host, port = readers.listen or _default_readers_address(readers.url, has_certificate=bool(readers.key))
    if str(port) == node_listen.rpartition(":")[2]:
        raise ConfigError(f"the node answers its peers at port {port}; give --readers or --readers-listen another one")

    section = {READERS_LISTEN: options.address_text(host, port)}
    for option, path in tls_files.items():
        # An empty value is written only to clear one that rucio.cfg has.
        if path or options.text(option, ""):
            section[option] = path
    return section


def _readers_tls_files(readers: ReadersOptions, url: str) -> dict[str, str]:
    """Returns the paths of the certificate and its key by option; empty texts if they are not
    given. Raises ConfigError if they cannot be used."""
    if not readers.certificate and not readers.key:
        return {READERS_CERTIFICATE: "", READERS_KEY: ""}
    if not readers.certificate or not readers.key or urlsplit(url).scheme != "https":
        raise ConfigError("give --readers-certificate and --readers-key together, and --readers with https://")
    tls.server_context(readers.certificate, readers.key, "readers_")  # only to check the two files
    return {READERS_CERTIFICATE: str(readers.certificate.absolute()), READERS_KEY: str(readers.key.absolute())}


def _default_readers_address(url: str, has_certificate: bool) -> tuple[str, int]:
    """Returns where the node listens for readers without --readers-listen. Raises ConfigError.

    An https URL without a certificate means that a web proxy terminates TLS. Otherwise readers
    connect to the node itself, at the port of the URL.
    """
    parts = urlsplit(url)
    is_https = parts.scheme == "https"
    if is_https and not has_certificate:
        return READERS_BEHIND_PROXY
    if parts.path:
        raise ConfigError(f"--readers {url}: a path needs a web proxy that removes it; leave out {parts.path}")
    port = parts.port or (443 if is_https else 80)
    if parts.hostname and tls.is_loopback(parts.hostname):
        return parts.hostname, port
    return "0.0.0.0", port  # noqa: S104 - readers call it
