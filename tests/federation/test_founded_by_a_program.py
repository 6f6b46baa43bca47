"""Tests that a Rucio joins the federation of a program."""

from __future__ import annotations

import pytest

import nsync
from nsync.testbed.layout import free_ports
from tests.support.new_members import NewMember
from tests.support.waiting import wait_until


@pytest.mark.long
@pytest.mark.servers
@pytest.mark.usefixtures("collecting_sockets")
@pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning")
def test_a_rucio_joins_a_federation_that_a_program_has_founded(tmp_path, template_database):
    atlas, url = NewMember(tmp_path, "atlas", template_database), f"https://127.0.0.1:{free_ports(1)[0]}"
    try:
        with nsync.Namespace.found(tmp_path / "lab", name="lab", url=url, scopes=["lab."]) as lab, lab.gossip():
            lab.publish(nsync.dataset("lab.open:d"), nsync.opendata("lab.open:d", "PUBLIC"), strict=True)
            joining = atlas.start("join", lab.invite(), *atlas.described)
            wait_until(lab.proposals, joining.said, 60)
            ((proposal, text),) = lab.proposals().items()
            assert nsync.SigningKey.load(atlas.home / "nsync/root.key").public.hex() in text
            lab.approve(proposal)
            wait_until(lambda: not joining.running(), joining.said, 60)

            atlas.add_scope("atlas.open")
            atlas.add_did("atlas.open", "d")
            atlas.set_open("atlas.open", "d", False)
            atlas.add_open_data("atlas.open", "d")
            atlas.edit("UPDATE dids_opendata SET state = 'P'")
            node = atlas.start()
            wait_until(lambda: "atlas.open:d" in lab and atlas.names("lab.open") == {"d"}, node.said, 60)
    finally:
        for process in atlas.processes:
            if process.running():
                process.stop()
        atlas.close()
