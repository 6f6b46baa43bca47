"""Says which names and requests CMS allows. It checks the names that users read as strictly as
those that they create."""

from __future__ import annotations

_CONTAINER = r"/[\w-]{1,99}/[\w.-]{1,199}/[A-Z0-9-]{1,99}"
_FORMS = {
    "CONTAINER": rf"^{_CONTAINER}$",
    "DATASET": rf"^{_CONTAINER}#[\w.-]{{1,100}}$",
    "FILE": r"^/store/[A-Za-z0-9][\w./-]{1,493}$",
}

SCOPE_LENGTH, NAME_LENGTH = 25, 500
SCOPE = {"type": "string", "pattern": r"^cms|logs|(user|group)\.[a-z0-9_-]+$"}
NAME = R_NAME = {"type": "string", "pattern": "|".join(_FORMS.values())}
RSE = {"type": "string", "pattern": r"^T[0-3]_[A-Z]{2}_\w+$"}
DEFAULT_RSE_ATTRIBUTE = {"type": "string", "pattern": r"([A-Z0-9]+([_-][A-Za-z0-9]+)*)"}
"""Lets an expression name an RSE with small letters, such as T3_CH_CERN_OpenData."""
SCOPE_NAME_REGEXP = r"/([^/]*)(?=/)(.*)"

DID = {
    "type": "object",
    "properties": {"scope": SCOPE},
    "required": ["scope", "name", "type"],
    "anyOf": [{"properties": {"type": {"const": kind}, "name": {"pattern": form}}} for kind, form in _FORMS.items()],
}
"""Demands the type of each DID, also in a request for metadata, and a name that fits the type."""

_NAMED = {"type": "object", "properties": {"name": NAME}, "required": ["scope", "name"]}
ATTACHMENT = {"type": "object", "properties": {"dids": {"type": "array", "items": _NAMED}}, "required": ["dids"]}
"""Lets DIDs be attached without their type."""

SCHEMAS = {
    "did": DID,
    "dids": {"type": "array", "items": DID},
    "attachment": ATTACHMENT,
    "attachments": {"type": "array", "items": ATTACHMENT},
}
