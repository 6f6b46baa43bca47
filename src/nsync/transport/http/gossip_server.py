"""Builds the HTTP server by which peers reach a `Gossip`."""

from __future__ import annotations

from typing import Optional

from aiohttp import web

from nsync.core.charter.charter import Charter, Instance
from nsync.transport.gossip import Gossip
from nsync.transport.http.server import AnswerChallenge, Server, Verb
from nsync.transport.protocol import messages


def server_of(
    gossip: Gossip,
    charter: Optional[Charter] = None,
    body_s_max: float = messages.BODY_S_MAX,
    answer_challenge: Optional[AnswerChallenge] = None,
) -> Server:
    """Returns the server for the requests of peers. `charter` lists who may send requests. By
    default it is the charter of `gossip`."""

    async def answer_tell(_: web.Request, caller: Instance, body: bytes) -> web.StreamResponse:
        return web.Response(body=messages.encode_tell_reply(gossip.told(caller.name, messages.decode_tell(body))))

    return Server(
        charter or gossip.charter,
        gossip.me,
        gossip.log,
        body_s_max=body_s_max,
        verbs=(Verb("tell", messages.HEADS_BYTES_MAX, answer_tell),),
        meters=gossip.meters,
        on_called=gossip.called,
        why_unreached=gossip.why_unreached,
        word=lambda: None if gossip.word is None else gossip.word._replace(withdrawn=gossip.withdrawn),
        answer_challenge=answer_challenge,
    )
