"""Shows that Rucio's server decodes a name twice, so that it does not find `a+b`.

It needs only Rucio. Run it with the RUCIO_CONFIG of a test database, to which it adds a scope and
two PUBLIC datasets. It asks for each, and prints its name and the status of the answer:

    right:         a-b 200, a+b 200
    Rucio 41.5.1:  a-b 200, a+b 404

Flask's test client stands for the web server. Like Apache, it decodes `%2B` before Rucio gets the
path. Rucio's generic schema allows no `+` in a new name, so the core adds the datasets.
"""

import os
from urllib.parse import quote_plus
from uuid import uuid4

from flask import Flask
from rucio.common.types import InternalAccount, InternalScope
from rucio.core.did import add_did, set_status
from rucio.core.opendata import add_opendata_did, update_opendata_state
from rucio.core.scope import add_scope
from rucio.db.sqla.constants import DatabaseOperationType, DIDType, OpenDataDIDState
from rucio.db.sqla.session import db_session

ROOT, SCOPE, NAMES = InternalAccount("root"), InternalScope(f"bug{uuid4().hex[:8]}"), ("a-b", "a+b")


def publish_datasets() -> None:
    with db_session(DatabaseOperationType.WRITE) as session:
        add_scope(SCOPE, ROOT, session=session)
        for name in NAMES:
            add_did(SCOPE, name, DIDType.DATASET, ROOT, session=session)
            set_status(SCOPE, name, open=False, session=session)
            add_opendata_did(scope=SCOPE, name=name, session=session)
            update_opendata_state(scope=SCOPE, name=name, state=OpenDataDIDState.PUBLIC, session=session)


def main() -> None:
    # Sites whose names have slashes set this. Rucio reads it during the import.
    os.environ["RUCIO_HTTPD_ENCODED_SLASHES_NO_DECODE"] = "True"
    from rucio.web.rest.flaskapi.v1 import opendata_public

    publish_datasets()
    server = Flask(__name__)
    server.register_blueprint(opendata_public.blueprint())
    results = []
    for name in NAMES:
        path = f"/opendata/public/dids/{SCOPE.external}/{quote_plus(name)}"  # as Rucio's client writes it
        results.append(f"{name} {server.test_client().get(path).status_code}")
    print(", ".join(results))


if __name__ == "__main__":
    main()
