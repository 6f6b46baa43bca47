"""Runs a member as a site does: PostgreSQL, a node, storage, and Rucio's server when it is needed.
Its operator has only the commands `nsync` and `rucio`."""

from __future__ import annotations

import configparser
import json
import subprocess
import sys
from contextlib import ExitStack
from threading import Thread

from sqlalchemy import make_url

from nsync.signing import SigningKey
from nsync.store import documents
from nsync.store.sql.transactions import writing
from nsync.testbed.layout import free_ports
from nsync.testbed.site import PASSWORD
from tests.support import nodes
from tests.support.bridge.held_files import Holder, Shelf
from tests.support.new_members import NewMember
from tests.support.nodes import LOOPBACK, Process
from tests.support.waiting import wait_for_port, wait_until


class Member(NewMember):
    """Has the shared RSE `SE`, whose files are in `storage.shelf`."""

    def __init__(self, directory, name, url, opened: ExitStack):
        super().__init__(directory, name, url=url)
        opened.callback(self.switch_off)
        self.scope = f"{name}.open"
        self.key_file, self.root_file = self.home / "nsync" / "nsync.key", self.home / "nsync" / "root.key"
        self.rucio_port = free_ports(1)[0]
        self.rucio_url = f"http://{LOOPBACK}:{self.rucio_port}"
        self.node = self._server = None
        self.configure(replica_interval="0", gossip_interval="1", guests="true")
        self.configure("cache", url=str(self.home / "no-cache"))
        self.configure("api", endpoints_add="nsync")
        self.edit("DELETE FROM rse_attr_map WHERE key = 'OpenData'")  # of DISK, which has no bytes
        shelf = opened.enter_context(Shelf())
        Thread(target=shelf.serve_forever, args=(0.01,), daemon=True).start()
        opened.callback(shelf.shutdown)
        self.storage = Holder(self, shelf)
        self.add_scope(self.scope)

    def configure(self, section="nsync", **options):
        """Changes rucio.cfg. None removes an option."""
        config = configparser.ConfigParser(interpolation=None)
        config.read(self.config)
        config.read_dict({section: {}})
        for option, value in options.items():
            if value is None:
                config.remove_option(section, option)
            else:
                config[section][option] = value
        with self.config.open("w") as file:
            config.write(file)

    @property
    def database_name(self):
        return make_url(self.database).database

    def use_database(self, url):
        """Goes on with another database, as after a restore."""
        self.close()
        self.database = url
        self.configure("database", default=url)
        self.open()

    # ---- processes

    def serve(self, command=("nsync", "serve")):
        """Starts the node, unless it runs."""
        if self.node is not None and self.node.running():
            return
        log = self.home / f"{len(self.processes)}.log"
        self.node = Process(command, log, self.environment(), self.url)
        self.processes.append(self.node)
        wait_until(lambda: "listens on" in self.node.said() or not self.node.running(), self.said)
        assert self.node.running(), self.said()

    def restart(self, **options):
        """Restarts the node, which then does at once what it does every half minute."""
        self.stop()
        self.configure(**options)
        self.serve()

    def serve_rucio(self):
        """Starts Rucio's server with the present options."""
        self.stop_rucio()
        command = [sys.executable, "-m", "gunicorn", "--bind", f"{LOOPBACK}:{self.rucio_port}", "--threads", "4"]
        with (self.home / "server.log").open("ab") as log:
            self._server = subprocess.Popen(
                [*command, "--preload", "nsync.web.wsgi:application"],
                env={**self.environment(), "HOME": str(self.home)},
                stdout=log,
                stderr=log,
            )
        wait_for_port(self.rucio_port)

    def stop_rucio(self):
        if self._server is not None:
            self._server.terminate()
            self._server.wait()
            self._server = None

    def switch_off(self):
        self.stop_rucio()
        for process in self.processes:
            process.kill()
        self.close()

    # ---- commands

    def run(self, words):
        """Runs `nsync` with the server's configuration, and `rucio` as root."""
        if words[0] == "nsync":
            return nodes.run(words, self.environment())
        if self._server is None:
            self.serve_rucio()
        client = configparser.ConfigParser(interpolation=None)
        client["client"] = {
            "rucio_host": self.rucio_url,
            "auth_host": self.rucio_url,
            "auth_type": "userpass",
            "account": "root",
            "username": "ddmlab",
            "password": PASSWORD,
            "auth_token_file_path": str(self.home / "token"),
        }
        with (self.home / "client.cfg").open("w") as file:
            client.write(file)
        return nodes.run(words, {**self.environment(), "RUCIO_CONFIG": str(self.home / "client.cfg")})

    def status(self):
        done = self.run(["nsync", "status", "--json"])
        assert done.stdout, done.stderr
        return json.loads(done.stdout)

    # ---- the charter

    @property
    def root(self):
        return SigningKey.load(self.root_file)

    def known(self):
        with self.engine.connect() as connection:
            return documents.known(connection)

    def learn(self, *new):
        """Stores documents, as if a peer had sent them."""
        with writing(self.engine) as connection:
            assert documents.learn(connection, new)[1] == []
