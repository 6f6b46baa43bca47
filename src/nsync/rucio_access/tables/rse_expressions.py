"""Evaluates RSE expressions with Rucio's parser, but without the cache that all processes of Rucio
share. An answer in that cache may be ten minutes old, and Rucio would use what nsync stores there.
"""

from __future__ import annotations

from functools import cache, partial
from importlib.util import find_spec, module_from_spec
from typing import Any, Optional

from dogpile.cache.region import make_region
from rucio.common.exception import InvalidRSEExpression
from sqlalchemy.orm import Session

from nsync.rucio_access.host import late

RseColumns = dict[str, Any]
"""A row of `rses`, as Rucio's core returns it."""

_NONE_SELECTED = "empty set"
"""What Rucio's parser says about a correct expression that selects nothing."""
_TERMS = "nsync_rse_terms"
"""The key in `Session.info` under which the parser finds the terms that were read already."""


class RseExpressions:
    """Evaluates expressions for one state of the RSEs. A term that several have is read once."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._terms: dict[str, list[RseColumns]] = {}

    def select(self, expression: str) -> list[RseColumns]:
        """Returns the RSEs of all VOs that an expression selects. Raises what Rucio raises for one
        that it does not understand."""
        self._session.info[_TERMS] = self._terms
        try:
            return list(_parser().parse_expression(expression, session=self._session))
        except InvalidRSEExpression as error:
            if _NONE_SELECTED in str(error):
                return []
            raise
        finally:
            del self._session.info[_TERMS]


def _list_rses(filters: Optional[dict[str, Any]] = None, *, session: Session) -> list[RseColumns]:
    terms: dict[str, list[RseColumns]] = session.info[_TERMS]
    if repr(filters) not in terms:
        terms[repr(filters)] = late.rse.list_rses(filters, session=session)
    return terms[repr(filters)]


@cache
def _parser() -> Any:
    """Returns Rucio's parser as a separate module."""
    get_rse_attribute = partial(late.rse.get_rse_attribute, use_cache=False)
    spec = find_spec("rucio.core.rse_expression_parser")
    assert spec is not None and spec.loader is not None, "Rucio is installed"
    module = module_from_spec(spec)
    spec.loader.exec_module(module)
    vars(module).update(
        REGION=make_region().configure("dogpile.cache.null"), get_rse_attribute=get_rse_attribute, list_rses=_list_rses
    )
    return module
