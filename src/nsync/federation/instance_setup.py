"""Sets up this Rucio for nsync: files, configuration, tables and triggers. Founding and joining
both do it."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple, Optional
from urllib.parse import urlsplit

from rucio.common.config import Config, config_get
from sqlalchemy import Engine
from sqlalchemy.orm import Session

from nsync.core.charter import amendments, documents
from nsync.core.charter.charter import FederationId, Instance, organisation_of
from nsync.core.charter.known_documents import KnownDocuments
from nsync.errors import ConfigError
from nsync.failpoints import failpoint
from nsync.federation import instance_files, readers_setup
from nsync.federation.instance_files import InstanceFiles, files_of
from nsync.federation.readers_setup import ReadersOptions
from nsync.federation.signing import Signing
from nsync.files import behind_links, take_place
from nsync.instance import config, mirrors_option, names, options, saved_charter
from nsync.instance import systemd as services
from nsync.instance.dialogue import Dialogue
from nsync.rucio_access.host import release
from nsync.rucio_access.host.engine import get_engine
from nsync.rucio_access.host.release import worded
from nsync.rucio_access.host.schema_version import unknown_schema
from nsync.rucio_access.host.sidecar import is_sidecar
from nsync.rucio_bridge.capture import count_outgoing, shared_rses, triggers
from nsync.rucio_bridge.grants.mirror_grants import ALL, NONE
from nsync.signing import SigningKey
from nsync.store import documents as stored
from nsync.store import migrations
from nsync.transport.http import tls
from nsync.wording import hint

PUBLIC_QUESTION = (
    "Let people without an account search and list all PUBLIC data of the federation at your Rucio server?"
)
MIRRORS_QUESTION = (
    "Let all other members, also later ones, offer their copies of your PUBLIC data as mirrors? You must trust them:"
    " Rucio's checksums do not detect a forged file."
)

PUBLISH_MAX = 1_000_000
"""`[nsync] publish_max` of a new instance. The largest record of CERN's portal has 70 611 files."""

_ANSWERS = ("public", "mirrors", *readers_setup.OPTIONS)
"""The options that are written only if the operator has given them, and then replace a value."""

_ROOT_KEY = (
    "the root key of your organisation. Keep a copy off this machine: without it you cannot vote, or replace a key."
    " The node does not need it."
)
_NODE_KEY = "the key of the node. Keep a copy; a node on another machine needs it."
_TLS_KEY = "the key of the node's certificate tls.pem. Keep a copy of both; a node on another machine needs them."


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
    mirrors: Optional[str] = None
    """The value for `[nsync] mirrors`. None leaves it as it is."""
    readers: ReadersOptions = ReadersOptions()
    """Where a sidecar answers readers."""
    removed_pins: tuple[str, ...] = ()
    """The TLS pins to take out of the manifest, in hex."""


class Wishes(NamedTuple):
    """Holds the same options, completed by rucio.cfg and the manifest."""

    name: str
    url: str
    listen: str
    by_proxy: bool
    certificate: Optional[Path]
    rucio: Optional[str]
    scopes: tuple[str, ...]
    dois: tuple[str, ...]
    public: Optional[bool] = None
    mirrors: Optional[str] = None
    readers: Mapping[str, str] = {}
    """The options for the port of a sidecar's readers, if they change."""
    publish_max: Optional[int] = None
    """The limit for a new instance. None leaves the option as it is."""
    is_proxy_named: bool = False
    """Tells whether the operator has said --proxy. `by_proxy` may only follow from rucio.cfg."""
    removed_pins: tuple[str, ...] = ()

    @property
    def organisation(self) -> str:
        """Returns the organisation that the instance belongs to."""
        return organisation_of(self.name)


def wishes(known: KnownDocuments, given: SiteOptions) -> Wishes:
    """Completes the options of a command, with what `known` says about this instance. Raises
    ConfigError."""
    url, scopes, dois, name, listen, by_proxy, certificate, rucio, _, public, mirrors, readers, removed_pins = given
    readers_setup.check(readers, rucio, public)
    configured_name = _configured("instance")
    name = name or configured_name
    if name is None and scopes:
        name = re.sub(r"[^a-z0-9].*", "", scopes[0].lower())
    if name is None or not documents.INSTANCE_NAME.fullmatch(name) or len(name) > documents.NAME_LENGTH_MAX:
        raise ConfigError(f"{name or 'this instance'} needs a name such as ska or ska-test; give it with --name")
    charter = known.charter() if len(known) else None
    if configured_name not in (None, name) and charter is not None and charter.by_name(configured_name):
        raise ConfigError(
            f"--name {name}: this Rucio is the instance {configured_name!r} already, by [nsync] instance, and keeps"
            " its name; leave out --name. If rucio.cfg is the copy of another Rucio's, remove its section [nsync]"
        )
    is_listed = charter is not None and name in amendments.instance_entries(known, organisation_of(name))
    member = charter.by_name(name) if charter is not None and is_listed else None  # another line may name any URL
    organisation = charter.organisation(organisation_of(name)) if charter is not None else None
    url = url or (member.url if member is not None else None)
    scopes = scopes or (organisation.scopes if organisation is not None else ())
    if url is None:
        raise ConfigError("give --url https://HOST, where other instances reach your node, and --scope PREFIX")
    if not scopes:
        raise ConfigError(
            f"give --scope PREFIX for the new organisation {organisation_of(name)}, or add an instance to an existing"
            " one with --name ORGANISATION-SUFFIX"
        )
    configured = _configured("listen")
    if configured is not None and not _configured("tls_cert"):
        by_proxy = True
    address = options.address_text(*listen) if listen else configured or _default_address(url, by_proxy)
    if mirrors is not None:
        mirrors = (
            ", ".join(mirrors_option.checked(f"--mirrors {mirrors}", mirrors, charter, organisation_of(name))) or NONE
        )
    if readers.url is not None:
        rucio, public = readers.url, True
    port = readers_setup.options_of(readers, address)
    has_limit = _configured("publish_max") is not None
    publish_max = PUBLISH_MAX if configured is None and not has_limit else None
    wanted = Wishes(name, url, address, by_proxy, certificate, rucio, scopes, dois, public, mirrors, port, publish_max)
    return wanted._replace(is_proxy_named=given.by_proxy, removed_pins=removed_pins)


def _default_address(url: str, by_proxy: bool) -> str:
    if by_proxy:
        return "127.0.0.1:8440"
    port = _port_of(url)
    if url.startswith("https:"):
        return f"0.0.0.0:{port}"  # both IPv4 and IPv6
    return options.address_text("::1" if urlsplit(url).hostname == "::1" else "127.0.0.1", port)


def _port_of(url: str) -> int:
    try:
        parts = urlsplit(url)
        return parts.port or {"http": 80, "https": 443}[parts.scheme]
    except (ValueError, KeyError) as error:  # an older nsync may have signed it
        raise ConfigError(f"{url!r} is not an address of a node; give --url https://HOST[:PORT]") from error


def _idle_prefixes(prefixes: Collection[str], scopes: Collection[str]) -> Iterator[str]:
    """Warns of each prefix with which no scope begins. The scopes may still be made."""
    for prefix in prefixes:
        if not any(scope.startswith(prefix) for scope in scopes):
            beginnings = {scope[: len(prefix)] for scope in scopes} | {
                "".join(scope.partition(".")[:2]) for scope in scopes
            }
            yield (
                f"no scope of this Rucio begins with {prefix!r}, and a prefix cannot be removed"
                f" later{hint(prefix, sorted(beginnings))}"
            )


class InstanceSetup:
    """Prepares one instance. Each step does only what is missing."""

    wanted: Wishes

    def __init__(self, directory: Optional[Path], dialogue: Dialogue) -> None:
        self.dialogue = dialogue
        self.engine: Engine = get_engine()
        key: str | Path | None = _configured("key")
        if directory is not None:
            key = directory.absolute() / "nsync.key"
        self.files: InstanceFiles = files_of(Path(Config().configfile), Path(key) if key else None)
        self.new_keys: list[Path] = []
        """The private keys that this setup has made."""
        self._certificate, self._tls_key = self.files.directory / "tls.pem", self.files.directory / "tls.key"
        if directory is None:
            self._certificate = options.path("tls_cert") or self._certificate
            self._tls_key = options.path("tls_key") or self._tls_key

    def known(self) -> KnownDocuments:
        """Returns the documents in the database; none before there are nsync tables. A restored
        database first gets what lies beside the key."""
        with self.engine.connect() as connection:
            if migrations.current(connection) is None:
                return KnownDocuments()
            migrations.require_current(connection)  # older tables have documents, too
            if not len(stored.known(connection)):
                return KnownDocuments()
        saved_charter.restore(self.engine, self.files.key)
        with self.engine.connect() as connection:
            return stored.known(connection)

    def preview(self, known: KnownDocuments, changes_prefixes: bool) -> None:
        """Reports what others will see as soon as the node runs. The charter decides that: a member
        keeps its prefixes, and gets new ones only when enough members have signed."""
        members = known.charter().organisations if len(known) else ()
        has = next(
            (organisation.scopes for organisation in members if organisation.name == self.wanted.organisation), ()
        )
        waits = changes_prefixes and sum(not organisation.has_left for organisation in members) > 1
        if kept := [name for name in has if not name.startswith(self.wanted.scopes)]:
            self.dialogue.note(f"{self.wanted.organisation} keeps {', '.join(kept)}: no scope prefix can be removed")
        with Session(self.engine) as session:
            found = count_outgoing(session, (*has, *self.wanted.scopes), config.rse_expression())
            at_once = count_outgoing(session, has, config.rse_expression()) if waits else found
            mistyped = shared_rses.mistyped(session, config.rse_expression())
            new = [scope for scope in self.wanted.scopes if scope not in has]
            idle = [] if is_sidecar() else list(_idle_prefixes(new, names.rucio_scopes(session.connection())))
        if is_sidecar() and new:
            self.dialogue.note(f"Imported scopes must begin with {' or '.join(new)}; a prefix cannot be removed later.")
        self.dialogue.note(f"This Rucio will share: {at_once}")
        if found != at_once:
            self.dialogue.note(f"When more than half of the members have approved, it will share: {found}")
        for unshared in found.not_shared:
            share = worded(shared_rses.how_to_share(unshared.rse, config.rse_expression()))
            self.dialogue.note(
                f"Nobody else can read {unshared.files} of the files, which are at {unshared.rse};"
                f" to share this RSE: '{share}'"
            )
        self.dialogue.note("What becomes public later is shared too. What was published cannot be recalled.")
        for text in (
            *idle,
            *(f"{attribute}; run '{attribute.fix}'" for attribute in mistyped),
            *self._unreachable(),
            *_warnings(),
        ):
            self.dialogue.warn(worded(text))

    def _unreachable(self) -> Iterator[str]:
        """Says why peers may not reach the node at its URL."""
        url, listen = self.wanted.url, self.wanted.listen
        if (reason := tls.why_not_called(Instance(self.wanted.name, url, ()))) is not None:
            yield f"no peer will call this node: {reason}"
        if self.does_tls and self.wanted.certificate and not self._certificate.exists():
            yield "--certificate is that of a proxy, and the node has none of its own; add --proxy, or leave it out"
        if self.does_tls and listen.rpartition(":")[2] != str(_port_of(url)):
            yield f"peers call port {_port_of(url)}, and the node listens on {listen}; forward it, or use the same port"

    def decide_public(self, known: KnownDocuments) -> None:
        """Asks the operator of a new instance whether it answers readers, unless he has said so.
        Reports what is left to do if that changes."""
        member = known.charter().by_name(self.wanted.name) if len(known) else None
        if is_sidecar():
            self._report_readers(is_new=member is None)
            return
        configured = options.text("public", "").lower()
        if self.wanted.public is None and member is None and not configured:
            self.wanted = self.wanted._replace(public=self.dialogue.offer(PUBLIC_QUESTION))
            if not self.wanted.public:
                self.dialogue.note("People without an account are refused; 'nsync init --public' lets them in.")
        if self.wanted.public is not None and self.wanted.public != (configured == "true"):
            self.dialogue.note(
                f"Rucio's servers need [nsync] public = {str(self.wanted.public).lower()} in their rucio.cfg, and read"
                " it when they start. Restart them, and check with 'nsync doctor'."
            )
        if self.wanted.public and not (self.wanted.rucio or (member and member.rucio)):
            self.dialogue.warn("readers of other members cannot find your Rucio server; publish it with --rucio URL")

    def _report_readers(self, is_new: bool) -> None:
        """Says what a sidecar does for readers. It asks nothing, since a yes would need an
        address."""
        wanted = self.wanted
        if listen := wanted.readers.get(config.READERS_LISTEN):
            has_tls = bool(wanted.readers.get(config.READERS_KEY))
            is_proxied = not has_tls and str(wanted.rucio).startswith("https:")
            how = f"; let your web proxy forward {wanted.rucio}/nsync/public/ there" if is_proxied else ""
            self.dialogue.note(f"The node answers readers on {listen}, {'with' if has_tls else 'without'} TLS{how}.")
        elif is_new and not config.is_public():
            self.dialogue.note("Readers find your data at other members; 'nsync init --readers URL' answers them here.")
        if not is_new and wanted.public is not None:
            self.dialogue.note("Restart the node, and check with 'nsync doctor'.")

    def decide_mirrors(self, known: KnownDocuments) -> None:
        """Asks the operator of a new instance whether others may mirror its public data, unless he
        has said so. Reports what is left to do if that changes."""
        is_new = not len(known) or known.charter().by_name(self.wanted.name) is None
        configured = options.text("mirrors", "")
        if self.wanted.mirrors is None and is_new and not configured:
            agrees = self.dialogue.offer(MIRRORS_QUESTION)
            self.wanted = self.wanted._replace(mirrors=None if agrees is None else ALL if agrees else NONE)
            if not agrees:
                self.dialogue.note("Others' copies of your data are not listed; 'nsync init --mirrors all' allows it.")
        if not is_new and self.wanted.mirrors not in (None, configured):
            self.dialogue.note(
                f"The node makes and revokes grants by [nsync] mirrors = {self.wanted.mirrors} when it starts or is"
                " reloaded. Restart it, and check with 'nsync grant list'."
            )

    def advise_limit(self, known: KnownDocuments) -> None:
        """Tells the operator of a new instance if the [nsync] that he has written lacks a limit."""
        is_new = not len(known) or known.charter().by_name(self.wanted.name) is None
        if is_new and self.wanted.publish_max is None and _configured("publish_max") is None:
            self.dialogue.note(
                f"Nothing holds back a publication that is too large; to guard against one, set [nsync] publish_max ="
                f" {PUBLISH_MAX} for the node."
            )

    def root_keys(self, signing: Signing) -> list[str]:
        """Returns the organisation's public root keys. Makes one if none is given."""
        if not signing.roots:
            with self._making(self.files.root, _ROOT_KEY, "give it as --root FILE"):
                return [self.files.make_root().public.hex()]
        return [root.hex() for root in signing.public_keys()]

    def node_key(self) -> SigningKey:
        """Returns the key of the node. Makes it if there is none."""
        with self._making(self.files.key, _NODE_KEY, "name it as [nsync] key"):
            return self.files.make_key()

    @contextmanager
    def _making(self, path: Path, purpose: str, how_to_give: str) -> Iterator[None]:
        """Tells the operator at once if the block makes the key `path`, since the command may never
        end. If it cannot be made, says how to bring one."""
        if path.exists():
            yield
            return
        try:
            yield
        except ConfigError as error:
            raise ConfigError(
                f"{error}. Make it where you keep your keys, with 'nsync charter keygen FILE', and {how_to_give}"
            ) from error
        self._note_new_key(path, purpose)

    def _note_new_key(self, path: Path, purpose: str) -> None:
        self.new_keys.append(path)
        self.dialogue.note(f"Created {path}, {purpose}")

    def organisation(self, signing: Signing) -> dict[str, Any]:
        """Returns the entry of the organisation for the charter."""
        return {
            "name": self.wanted.organisation,
            "roots": self.root_keys(signing),
            "threshold": 1,
            "scopes": [*self.wanted.scopes],
            "dois": [*self.wanted.dois],
        }

    def instance(self, federation: FederationId, before: Optional[Mapping[str, Any]] = None) -> dict[str, Any]:
        """Returns the entry of the instance for the manifest. Keys that it had before stay."""
        key = documents.key_entry(federation, self.wanted.name, self._valid_key(before["keys"] if before else ()))
        old = [listed for listed in (before["keys"] if before else ()) if listed["key"] != key["key"]]
        entry: dict[str, Any] = {"name": self.wanted.name, "url": self.wanted.url, "keys": [*old, key]}
        if pins := self._pins((before or {}).get("tls", ())):
            entry["tls"] = pins
        if self.wanted.rucio or (before and "rucio" in before):
            entry["rucio"] = (self.wanted.rucio or before["rucio"]).rstrip("/")  # type: ignore[index]
        return entry

    def _pins(self, before: Sequence[str]) -> list[str]:
        """Returns the TLS pins for a manifest that has had those `before`. Raises ConfigError."""
        wanted, needed = self.wanted, list[str]()
        if self.does_tls and (self._certificate.exists() or wanted.certificate is None):
            needed.append(self._own_pin().hex())
        if wanted.certificate is not None and (given := tls.pin(wanted.certificate).hex()) not in needed:
            needed.append(given)
        for pin in wanted.removed_pins:
            if pin in needed:
                raise ConfigError(f"--remove-pin {pin}: this certificate is in use; replace it first")
            if pin not in before:
                raise ConfigError(f"--remove-pin {pin}: there is no such pin, but {', '.join(before) or 'none'}")
        pins = [pin for pin in before if pin not in wanted.removed_pins]
        if wanted.is_proxy_named and not needed:
            pins = []
        if before and not pins and not needed:
            self.dialogue.note(
                f"Without pins, peers accept any certificate for {wanted.url} that a trusted CA has signed."
            )
        elif wanted.removed_pins and wanted.by_proxy and not needed:
            self.dialogue.warn(
                "peers refuse your proxy if it still serves a certificate with a removed pin; 'nsync init"
                " --certificate FILE' pins the one that it serves"
            )
        if set(needed) <= set(pins):
            return pins
        # Peers may still meet the newest other certificate. This host's copy may be an older one.
        others = [pin for pin in pins if pin not in needed]
        for pin in others[:-1]:
            self.dialogue.warn(
                f"the old pin {pin} is removed. If its certificate is still served, pin that again with 'nsync init"
                " --certificate FILE'"
            )
        return [*others[-1:], *needed]

    def _own_pin(self) -> bytes:
        """Returns the pin of the node's certificate. Makes one if it is missing beside the key."""
        if not self._certificate.exists() and self._certificate == self.files.directory / "tls.pem":
            self.files.make_certificate()
            self._note_new_key(self.files.directory / "tls.key", _TLS_KEY)
        if self._tls_key.exists():  # only the node needs it
            tls.server_context(self._certificate, self._tls_key)
        return tls.pin(self._certificate)

    def report_new_pin(self, before: KnownDocuments, after: KnownDocuments) -> None:
        """Says what is left to do if a member has got the pin of another certificate."""
        old = before.charter().by_name(self.wanted.name) if len(before) else None
        new = after.charter().by_name(self.wanted.name)
        if self.does_tls and old is not None and new is not None and set(new.tls) - set(old.tls):
            self.dialogue.note(
                "The node keeps its certificate until it has the new one as [nsync] tls_cert and tls_key, and is"
                " reloaded. Peers learn the new pin within seconds."
            )

    def _valid_key(self, listed: Sequence[Mapping[str, Any]]) -> SigningKey:
        """Returns the key of the node, and never a revoked one: listing it would undo that. An
        instance that has left gets a new key. Raises ConfigError if this host has an old one."""
        key = self.node_key()
        revoked = [bytes.fromhex(listed_key["key"]) for listed_key in listed if "ends" in listed_key]
        if key.public not in revoked:
            return key
        if len(revoked) < len(listed):
            raise ConfigError(
                f"the key in {self.files.key} is revoked; copy the newest key of {self.wanted.name} there, or make"
                " another one with 'nsync key rotate --stolen'"
            )
        self.dialogue.confirm(f"The key in {self.files.key} is revoked. Replace it with a new one?")
        target = behind_links(self.files.key)
        fresh = InstanceFiles(self.files.config, target.with_name(f"{target.name}.new"))
        key = fresh.make_key()
        take_place(fresh.key, target)
        self._note_new_key(self.files.key, _NODE_KEY)
        return key

    @property
    def does_tls(self) -> bool:
        """Tells whether the node has a certificate of its own, which peers know by its pin."""
        return self.wanted.url.startswith("https://") and not self.wanted.by_proxy

    @property
    def options(self) -> Mapping[str, Mapping[str, str]]:
        """Returns the options of rucio.cfg."""
        section = {"instance": self.wanted.name, "key": str(self.files.key), "listen": self.wanted.listen}
        if self.wanted.publish_max is not None:
            section["publish_max"] = str(self.wanted.publish_max)
        if self.wanted.public is not None:
            section["public"] = str(self.wanted.public).lower()
        if self.wanted.mirrors is not None:
            section["mirrors"] = self.wanted.mirrors
        if self.does_tls:
            section.update(tls_cert=str(self._certificate), tls_key=str(self._tls_key))
        elif self.wanted.is_proxy_named and _configured("tls_cert"):
            section.update(tls_cert="", tls_key="")
        return {"nsync": {**section, **self.wanted.readers}}

    def install(self) -> None:
        """Makes the tables and triggers, and writes the configuration. Where it cannot be written,
        hands it over."""
        with self.engine.connect() as connection:
            if (reason := unknown_schema(connection)) is not None:
                raise ConfigError(reason)
        self.node_key()
        failpoint("setup-keys")
        migrations.upgrade(self.engine)
        triggers.install_live(self.engine, not config.is_polled())
        failpoint("setup-tables")
        self._write_options()
        with suppress(OSError):  # a read-only directory, such as a Secret, is not that of a service
            self.files.write_unit()
        failpoint("setup-files")

    def _write_options(self) -> None:
        """Writes the options to rucio.cfg, and prints those that matter. This command cannot know
        whether the node reads the same file."""
        before = self.files.config.read_bytes()
        section = self.options["nsync"]
        changed = {name: value for name, value in section.items() if value != (_configured(name) or "")}
        answers = {name: value for name, value in section.items() if name in changed or name in _ANSWERS}
        replaced = [*_ANSWERS, "listen", *(() if self.does_tls else ("tls_cert", "tls_key"))]
        try:
            for option in instance_files.add_options(self.files.config, self.options, replaced):
                self.dialogue.note(f"{self.files.config} has another value; if it is old, write {option}")
        except ConfigError as error:
            self.dialogue.note(
                f"{error}. Put these options into its section [nsync], or set these variables in its container:"
            )
            self.dialogue.hand_over(instance_files.as_text({"nsync": answers}))
            return
        if is_sidecar() and "instance" in changed:
            self.dialogue.note(f"A node on another machine needs all of {self.files.config}, not only these options.")
        if answers:
            self.dialogue.note(
                f"If the node reads another file than {self.files.config}, give it these options, or set these"
                f" variables in its container:\n{instance_files.as_text({'nsync': answers})}"
            )
        if self.files.config.is_symlink() and self.files.config.read_bytes() != before:
            self.dialogue.warn(
                f"{self.files.config} is a link, so [nsync] was written to {self.files.config.resolve()}. If a tool"
                " manages that file, give it this section too"
            )


def how_to_start(files: InstanceFiles) -> str:
    """Returns the end of a sentence that says how to start the node by hand."""
    if not files.unit.exists():
        return "'nsync serve'"
    return f"'nsync serve', or as a service, with this line as root:\n  {services.commands(files.unit)}"


def start_service(files: InstanceFiles, dialogue: Dialogue) -> None:
    """Starts the node as a service of systemd, now and at each boot. Raises ConfigError."""
    if files.key.stat().st_uid == 0:
        dialogue.warn(
            f"the node runs as root, who owns its key; give {files.directory} to another user, and repeat this"
        )
    try:
        services.install(services.unit_text(files.config, files.key))
    except ConfigError as error:
        raise ConfigError(f"{error}; start the node with {how_to_start(files)}") from error


def _warnings() -> list[str]:
    """Returns what an operator must know of this Rucio before it founds or joins a federation."""
    return [text for text in (release.mixed(), not is_sidecar() and release.anybody_publishes()) if text]


def _configured(option: str) -> Optional[str]:
    """Returns an option of [nsync] in rucio.cfg; None if it is not set."""
    value: Optional[str] = config_get("nsync", option, raise_exception=False, default=None, check_config_table=False)
    return value
