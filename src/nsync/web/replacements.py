"""Lists and installs all that nsync changes in Rucio's server, each change with its reason.

Rucio's permission checks do not name all that a request changes or signs, and some routes ask for
no permission. The functions that do the work get exactly that, and the session, so nsync wraps
them (ADR 66). If Rucio lacks a name or an argument of this table, the server does not start.

Only the way in stands elsewhere, since it must exist before nsync is loaded. Rucio looks for
endpoints only in its own package, so the wheel puts `endpoint/nsync.py` there. For an editable
installation, `wsgi.py` enters that module into `sys.modules`.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Collection
from functools import partial, wraps
from types import ModuleType
from typing import Any

import flask
from rucio.common.constants import DEFAULT_VO
from rucio.core import credential, did, did_meta_plugins, opendata, permission, replica
from rucio.gateway import opendata as opendata_gateway
from rucio.gateway import replica as replica_gateway
from rucio.web.rest.flaskapi.v1 import dids as did_views
from rucio.web.rest.flaskapi.v1 import opendata as opendata_views
from sqlalchemy import Engine, event

from nsync.rucio_access.host import release
from nsync.web import (
    did_paths,
    documents,
    error_responses,
    granted_scopes,
    listing_cache,
    malformed,
    opendata_permission,
    stock_downloads,
    storage_credentials,
)
from nsync.web.guests import request_filter
from nsync.web.guests.permission import Guarded
from nsync.web.limits import turns
from nsync.web.presence import Presence
from nsync.web.public import rucio_listing

# ---- the table


def install() -> None:
    """Replaces parts of Rucio. A second call changes nothing. Of two wrappers of one function, the
    one that stands further down gets the call first."""
    # Guests work by grants, which the site's policy does not know (R9.2).
    _guard_policy(DEFAULT_VO)

    # Rucio decodes the name in a path twice, and could show another DID than the checked one.
    _replace(did_views, "parse_scope_name", did_paths.parse)
    _replace(opendata_views, "parse_scope_name", did_paths.parse)

    # Some releases let any account change open data, so nsync asks the site's policy (R9.7).
    if release.lets_anybody_publish():
        _wrap(opendata_gateway, "add_opendata_did", partial(opendata_permission.ask_policy, "add"))
        _wrap(opendata_gateway, "update_opendata_did", partial(opendata_permission.ask_policy, "update"))
        _wrap(opendata_gateway, "delete_opendata_did", partial(opendata_permission.ask_policy, "delete"))

    # The node signs what these write in a granted scope, which not every account may change (R9.7).
    _wrap(did, "add_dids", granted_scopes.check_listed_dids)
    _wrap(did, "resurrect", granted_scopes.check_listed_dids)
    _wrap(did, "attach_dids_to_dids", granted_scopes.check_attachments)
    _wrap(did, "detach_dids", granted_scopes.check_named_did)
    _wrap(did, "set_status", granted_scopes.check_named_did)
    _wrap(did_meta_plugins, "set_metadata", granted_scopes.check_metadata, optional=["recursive"])
    _wrap(did_meta_plugins, "set_metadata_bulk", granted_scopes.check_metadata, optional=["recursive"])
    _wrap(did_meta_plugins, "delete_metadata", granted_scopes.check_deleted_key)
    _wrap(opendata, "add_opendata_did", granted_scopes.check_named_did)
    _wrap(opendata, "update_opendata_did", granted_scopes.check_named_did)
    _wrap(opendata, "delete_opendata_did", granted_scopes.check_named_did)
    _wrap(replica, "add_replicas", granted_scopes.check_added_replicas)
    _wrap(replica, "delete_replicas", granted_scopes.check_deleted_replicas)

    # A version that Rucio's client publishes needs the checks that an upload makes itself (R9.11).
    _wrap(opendata, "update_opendata_did", documents.check_version, everywhere=False, optional=["state"])
    # Rucio replaces a whole document, and the true names of the files exist only there.
    _wrap(opendata, "update_opendata_meta", documents.keep_true_names)

    # Rucio would make signed URLs and EOS tokens for any address that a member publishes (R9.6).
    _wrap(credential, "get_signed_url", storage_credentials.sign_if_trusted)
    if release.makes_eos_tokens():
        _wrap(opendata, "list_replicas", storage_credentials.note_rses, everywhere=False)
        _wrap(opendata, "_generate_download_urls", storage_credentials.make_trusted_urls)

    # `rucio download` would send its OIDC token to each storage in the list (R9.6).
    _wrap(replica_gateway, "list_replicas", stock_downloads.list_safe_replicas, optional=["resolve_parents"])

    # Rucio's views answer alike for a refused value and an outage, and hand the error to nobody.
    if not event.contains(Engine, "handle_error", malformed.note_error):
        event.listen(Engine, "handle_error", malformed.note_error)


def add_hooks(blueprint: flask.Blueprint) -> None:
    """Adds what runs with each request of the server, also with those for Rucio's own routes."""
    before, after = blueprint.before_app_request, blueprint.after_app_request
    before(stock_downloads.enter)  # first, since it reads the token that the next one replaces
    before(request_filter.enter)  # Rucio asks no permission for reading, so guests are checked here
    before(rucio_listing.ask_gate)  # Rucio's public route does not know whether its rows are outdated
    before(listing_cache.refresh)  # Rucio's cached listing may have files that have left

    # Flask runs these from the last to the first.
    after(stock_downloads.leave)  # the settings of an RSE decide whether the client sends its token
    after(request_filter.leave)  # Rucio's answers have private DIDs and metadata
    after(error_responses.with_status)  # Rucio's views do not expect the refusal of a wrapper
    after(rucio_listing.filter_answer)  # Rucio's public route lists files that are not public
    after(Presence().after_request)  # the node must know whether this server has these guards

    blueprint.teardown_app_request(turns.end)  # a guest's thread is given back, also after an error


# ---- how it is done

Wrapper = Callable[[Callable[..., Any], dict[str, Any]], Any]
"""Gets Rucio's function and its arguments by name, and returns the result."""

_MARK = "_nsync_wrapper"
"""The attribute in which a wrapped function lists its wrappers."""


def _guard_policy(vo: str) -> None:
    """Lets Rucio ask `Guarded` in place of the site's permission module."""
    if vo not in permission.permission_modules:
        permission.load_permission_for_vo(vo)
    if not isinstance(permission.permission_modules[vo], Guarded):
        permission.permission_modules[vo] = Guarded(permission.permission_modules[vo])


def _replace(module: ModuleType, name: str, function: Callable[..., Any]) -> None:
    getattr(module, name)  # raises if Rucio has renamed it; its views would never call the new one
    setattr(module, name, function)


def _wrap(
    module: ModuleType, name: str, wrapper: Wrapper, everywhere: bool = True, optional: Collection[str] = ()
) -> None:
    """Lets `wrapper` get the calls of a function during requests. With `everywhere`, that includes
    the calls by modules which have imported its name already. Those that import it later always get
    the wrapper, so web.server loads all routes first.

    `optional` are the arguments that the wrapper reads only if a call has them. Raises TypeError if
    the function lacks one, since the wrapper would then never see it.
    """
    original = getattr(module, name)
    step = wrapper.func if isinstance(wrapper, partial) else wrapper
    earlier_steps = getattr(original, _MARK, ())
    if step in earlier_steps:
        return
    positional = list(inspect.signature(original).parameters)
    if missing := set(optional).difference(positional):
        raise TypeError(f"{module.__name__}.{name} lacks the arguments {sorted(missing)}")

    @wraps(original)
    def wrapped(*args: Any, **kwargs: Any) -> Any:
        if not flask.has_request_context():
            return original(*args, **kwargs)
        return wrapper(original, {**dict(zip(positional, args)), **kwargs})

    setattr(wrapped, _MARK, (*earlier_steps, step))
    # A module that has run `from rucio.core.did import add_dids` holds the function itself. Which
    # modules do so differs between releases, and one that a list missed would pass the check by.
    loaded = [user for path, user in list(sys.modules.items()) if path.startswith(("rucio.", "nsync.web."))]
    for user in loaded if everywhere else [module]:
        if vars(user).get(name) is original:
            setattr(user, name, wrapped)
