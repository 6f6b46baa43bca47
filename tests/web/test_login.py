"""Tests that users get a token for another instance with each way to log in at their own."""

from __future__ import annotations

import io
import re
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import paramiko
import pytest
from flask.testing import FlaskClient
from rucio.common.types import InternalAccount
from rucio.common.utils import ssh_sign
from rucio.core import oidc
from rucio.core.account import add_account
from rucio.core.identity import add_account_identity
from rucio.db.sqla.constants import AccountType, DatabaseOperationType, IdentityType
from rucio.db.sqla.session import db_session

from nsync.errors import NotAuthorised
from nsync.web.auth import tokens
from tests.support.databases.instances import Instance
from tests.support.fixed_keys import CHARTER
from tests.support.programs import identity_provider
from tests.support.programs.identity_provider import Provider
from tests.support.web.guest_server import ask, guest_token, serving

PLACE, DN = "/nsync/at/atlas/alice", "/DC=ch/DC=cern/CN=alice"
KEY = paramiko.RSAKey.generate(2048)


@pytest.fixture(scope="module")
def client(template_database: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[FlaskClient]:
    cms = Instance(template_database, tmp_path_factory.mktemp("login"), "cms", durable=False)
    alice, email = InternalAccount("alice"), "alice@example.org"
    with cms.session() as session:
        add_account(alice, AccountType.USER, email, session=session)
        add_account(InternalAccount("bob"), AccountType.USER, email, session=session)
        add_account_identity("alice", IdentityType.USERPASS, alice, email, True, "secret", session=session)
        add_account_identity(DN, IdentityType.X509, alice, email, True, session=session)
        add_account_identity(f"ssh-rsa {KEY.get_base64()}", IdentityType.SSH, alice, email, True, session=session)
    with serving(cms) as made:
        yield made
    cms.close()


def get(client: FlaskClient, path: str, environ: dict[str, str] | None = None, **headers: str) -> dict[str, str]:
    """Returns the status and headers of an answer.

    The request names the account `guest-cms`, as Rucio's client does after `nsync login atlas`.
    """
    sent = {"X-Rucio-Account": "guest-cms", **{name.replace("_", "-"): value for name, value in headers.items()}}
    answer = client.get(f"{PLACE}{path}", headers=sent, environ_overrides=environ)
    return {"status": str(answer.status_code), **answer.headers}


def by_password(client: FlaskClient) -> dict[str, str]:
    return get(client, "/auth/userpass", X_Rucio_Username="alice", X_Rucio_Password="secret")


def by_certificate(client: FlaskClient) -> dict[str, str]:
    return get(client, "/auth/x509", {"SSL_CLIENT_S_DN": DN, "SSL_CLIENT_VERIFY": "SUCCESS"})


def by_ssh_key(client: FlaskClient) -> dict[str, str]:
    challenge = get(client, "/auth/ssh_challenge_token")["X-Rucio-SSH-Challenge-Token"]
    private = io.StringIO()
    KEY.write_private_key(private)
    return get(client, "/auth/ssh", X_Rucio_SSH_Signature=ssh_sign(private.getvalue(), challenge))


def by_token(client: FlaskClient) -> dict[str, str]:
    login = {"X-Rucio-Account": "alice", "X-Rucio-Username": "alice", "X-Rucio-Password": "secret"}
    return get(
        client, "/token", X_Rucio_Auth_Token=client.get("/auth/userpass", headers=login).headers["X-Rucio-Auth-Token"]
    )


@pytest.mark.parametrize("log_in", [by_password, by_certificate, by_ssh_key, by_token])
def test_each_login_gives_a_token_for_the_other_instance_only(client: FlaskClient, log_in: object) -> None:
    answer = log_in(client)  # type: ignore[operator]
    assert answer["status"] == "200"
    assert answer["X-Rucio-Auth-Account"] == "guest-cms"
    atlas, cms, belle2 = (CHARTER.by_name(name) for name in ("atlas", "cms", "belle2"))
    assert tokens.check(CHARTER, atlas, answer["X-Rucio-Auth-Token"]).name == "alice@cms"
    for other in (cms, belle2):
        with pytest.raises(NotAuthorised):
            tokens.check(CHARTER, other, answer["X-Rucio-Auth-Token"])


def test_who_is_refused_at_home_gets_no_token(client: FlaskClient) -> None:
    refused = [
        get(client, "/auth/userpass", X_Rucio_Username="alice", X_Rucio_Password="wrong"),
        get(client, "/token", X_Rucio_Auth_Token="none"),
        get(client, "/token", X_Rucio_Auth_Token=guest_token("atlas", "cms")),
        get(client, "/token"),
    ]
    assert [(answer["status"], "X-Rucio-Auth-Token" in answer) for answer in refused] == [("401", False)] * 4
    token = by_token(client)["X-Rucio-Auth-Token"]
    assert ask(client, token, "GET", "/accounts/whoami").status_code == 401, "it is not for home"


def test_nobody_gets_a_token_for_an_account_of_somebody_else(client: FlaskClient) -> None:
    login = {"X-Rucio-Username": "alice", "X-Rucio-Password": "secret"}
    assert client.get("/nsync/at/atlas/bob/auth/userpass", headers=login).status_code == 401
    answer = client.get("/nsync/at/lhcb/alice/auth/userpass", headers=login)
    assert answer.status_code == 404
    assert "there are atlas, belle2" in answer.text


@pytest.fixture
def provider(client: FlaskClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Provider]:
    """Runs an identity provider that the Rucio of cms trusts. Alice has an account there."""
    with identity_provider.serve() as made:
        monkeypatch.setattr(oidc, "IDPSECRETS", str(made.secrets(tmp_path)))
        monkeypatch.setattr(oidc, "ADMIN_ISSUER_ID", "provider")
        monkeypatch.setattr(oidc, "OIDC_CLIENTS", {})
        with db_session(DatabaseOperationType.WRITE) as session:
            account = InternalAccount("alice")
            add_account_identity(made.identity, IdentityType.OIDC, account, "alice@example.org", True, session=session)
        yield made


def test_a_token_of_an_identity_provider_is_exchanged(client: FlaskClient, provider: Provider) -> None:
    answer = get(client, "/token", X_Rucio_Auth_Token=provider.token())
    assert tokens.check(CHARTER, CHARTER.by_name("atlas"), answer["X-Rucio-Auth-Token"]).name == "alice@cms"


def test_a_login_at_an_identity_provider_ends_with_a_token_for_the_other_instance(
    client: FlaskClient, provider: Provider
) -> None:
    """Sends the requests of Rucio's client, and those of alice's browser."""
    opened = urlsplit(get(client, "/auth/oidc")["X-Rucio-OIDC-Auth-URL"])
    sent_on = client.get(f"{opened.path}?{opened.query}").headers["Location"]
    page = client.get(provider.approve(sent_on)).text
    (code,) = set(re.findall(r"\b[A-Za-z0-9]{50}\b", page))
    answer = get(client, f"/auth/oidc_redirect?{code}", X_Rucio_Client_Fetch_Token="True")
    assert tokens.check(CHARTER, CHARTER.by_name("atlas"), answer["X-Rucio-Auth-Token"]).name == "alice@cms"
