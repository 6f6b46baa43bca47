"""Runs the steps of the Dockerfile without a container: in a virtual environment that has Rucio as
its images install it. This needs a package index."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.system.deploy.programs import ROOT, rendered, run

DEFAULTS = (
    "[database]\ndefault = sqlite+nsync:///{}/rucio.db\n[policy]\npermission = generic\nschema = generic\n[api]\n"
)
SERVER = """\
from rucio.core.did_meta_plugins import METADATA_PLUGIN_MODULES
from rucio.web.rest.flaskapi.v1 import common, main
print(*(one.rule for one in main.application.url_map.iter_rules()), *map(type, METADATA_PLUGIN_MODULES))
print(common.parse_scope_name("cms/%2Fstore%2Fa", "def"))
"""


class Image:
    """Holds a directory that stands for the root of an image."""

    def __init__(self, root: Path, release: str) -> None:
        self.root = root
        has_39 = shutil.which("python3.9") and not subprocess.run(["python3.9", "-V"], capture_output=True).returncode
        run("python3.9" if has_39 else sys.executable, "-m", "venv", root / "usr/local")  # Rucio's images have 3.9
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("RUCIO_")}
        self.variables = {**inherited, "PATH": f"{root}/usr/local/bin:{os.environ['PATH']}"}
        self.run("python3", "-m", "pip", "install", "--no-compile", "--pre", f"rucio[postgresql]=={release}")
        (root / "tmp").mkdir()
        (root / "tmp/rucio.config.default.cfg").write_text(DEFAULTS.format(root))
        (root / "tmp/rucio.conf.j2").write_text("CacheEnable disk /\nCacheRoot /tmp\n")

    def run(self, *command: str) -> str:
        """Runs a command, with its paths below the root."""
        inside = r"(?<![\w/.])(?=/nsync\b|/usr/local/|/tmp/rucio\.|/opt/)"
        return run(*(re.sub(inside, str(self.root), one) for one in command), env=self.variables, cwd=self.root)

    def build(self, target: str) -> None:
        """Carries out one stage of the Dockerfile."""
        text = (ROOT / "deploy/compose/Dockerfile").read_text().replace("\\\n", "")
        stage = text.partition(f" AS {target}\n")[2].partition("\nFROM ")[0]
        for verb, *words in filter(None, (shlex.split(line, comments=True) for line in stage.splitlines())):
            if verb == "COPY":
                for source in (ROOT / one for one in words[:-1]):
                    Path(f"{self.root}{words[-1]}").mkdir(parents=True, exist_ok=True)
                    run("cp", "-r", f"{source}/." if source.is_dir() else source, f"{self.root}{words[-1]}")
            elif verb == "ENV":
                self.variables.update(one.split("=", 1) for one in words)
            elif verb == "ENTRYPOINT" or "apache" in words:
                continue  # these need the programs and users of the real image
            else:
                assert verb == "RUN"
                self.run(*words)

    def rucios(self) -> list[str]:
        """Returns the installed packages of Rucio, with their releases."""
        return re.findall(r"^rucio(?:.clients)?==.*", self.run("python3", "-m", "pip", "freeze"), re.M)


@pytest.mark.installation
@pytest.mark.timeout(900)
@pytest.mark.parametrize("release", ["38.6.0", "41.5.1"])
def test_the_images_keep_their_rucio_and_have_nsync(release: str, tmp_path: Path) -> None:
    image = Image(tmp_path, release)
    image.build("server")
    image.build("node")
    assert image.rucios() == [f"rucio=={release}"]
    image.run("python3", "-m", "pip", "check")

    policy = {
        "enabled": True,
        "packages": [{"requirement": "atlas-rucio-policy-package"}, {"requirement": "rucio-clients"}],
    }
    first = rendered({"policyPackages": policy})["Deployment"]["spec"]["template"]["spec"]["initContainers"][0]
    image.run(*first["command"])
    packages = tmp_path / "opt/policy_packages"
    assert (packages / "atlas_rucio_policy_package").is_dir()
    assert not (packages / "dogpile").exists()

    image.variables.update(RUCIO_CONFIG=f"{tmp_path}/tmp/rucio.config.default.cfg", PYTHONPATH=str(packages))
    served = image.run("python3", "-c", SERVER)
    assert "/nsync/instances" in served
    assert "NsyncDidMeta" in served
    assert "('cms', '/store/a')" in served
    assert "Run the node" in image.run("python3", f"/usr/local/bin/rucio-{image.variables['RUCIO_DAEMON']}", "--help")
    assert release in image.run("rucio", "--version")
