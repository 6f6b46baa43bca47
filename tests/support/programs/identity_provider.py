"""Runs a small identity provider (OpenID Connect) over HTTP, with one user: alice."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

import jwt
from cryptography.hazmat.primitives.asymmetric import rsa

KEY = rsa.generate_private_key(65537, 2048)


class Provider:
    """Answers as an identity provider, and signs tokens for alice."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.nonces: dict[str, str] = {}
        """The nonce of each login, by the code that the provider gave for it."""

    @property
    def identity(self) -> str:
        """Returns alice's identity, as Rucio writes it."""
        return f"SUB=alice, ISS={self.url}"

    def token(self, **more: str) -> str:
        now = int(time.time())
        claims = {"iss": self.url, "sub": "alice", "aud": "rucio", "scope": "openid profile"}
        key = jwt.Key.load(KEY, "RS256")
        return jwt.encode({**claims, "iat": now, "exp": now + 3600, **more}, key, "RS256", {"kid": "1"})

    def approve(self, asked: str) -> str:
        """Logs alice in, as she would do in her browser.

        Returns the path and query of the address to which the provider sends her back.
        """
        query = {name: values[0] for name, values in parse_qs(urlsplit(asked).query).items()}
        code = f"code{len(self.nonces)}"
        self.nonces[code] = query["nonce"]
        return f"{urlsplit(query['redirect_uri']).path}?code={code}&state={query['state']}"

    def answer(self, path: str, body: str) -> dict[str, Any]:
        if path == "/jwks":
            key = jwt.algorithms.RSAAlgorithm.to_jwk(KEY.public_key(), as_dict=True)
            return {"keys": [{**key, "kid": "1", "use": "sig"}]}
        if path == "/token":
            nonce = self.nonces[parse_qs(body)["code"][0]]
            id_token = self.token(aud="client", nonce=nonce)
            return {"access_token": self.token(), "id_token": id_token, "token_type": "Bearer", "expires_in": 3600}
        places = {f"{name}_endpoint": f"{self.url}/{name}" for name in ("authorization", "token", "introspection")}
        return {"issuer": self.url, "jwks_uri": f"{self.url}/jwks", **places}

    def secrets(self, directory: Path) -> Path:
        """Writes the file that Rucio reads by `[oidc] idpsecrets`."""
        client = {
            "client_id": "client",
            "client_secret": "secret",
            "redirect_uris": ["https://cms.example.org/auth/oidc_code"],
        }
        path = directory / "idpsecrets.json"
        path.write_text(json.dumps({"provider": {"issuer": self.url, **client, "SCIM": client}}))
        return path


@contextmanager
def serve() -> Iterator[Provider]:
    """Runs the provider until the context ends."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            length = int(self.headers.get("Content-Length", 0))
            raw = json.dumps(provider.answer(self.path, self.rfile.read(length).decode())).encode()
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(raw)))
            self.end_headers()
            self.wfile.write(raw)

        do_POST = do_GET  # noqa: N815

        def log_message(self, *_: object) -> None:
            """Logs nothing."""

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    provider = Provider(f"http://127.0.0.1:{server.server_port}")
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    try:
        yield provider
    finally:
        server.shutdown()
        server.server_close()
        thread.join()
