"""Tests which values look personal, and that those of physics do not (R7.28)."""

from __future__ import annotations

import json

import pytest

from nsync.records.personal_data import can_be_released, looks_personal, may_be_personal

PERSONAL = [
    "ann@example.org",
    "Ann Smith <Ann.Smith+jobs@MAIL.EXAMPLE.ORG>.",
    "mailto:müller@physik.uni-beispiel.example",
    "job_7_ann@163.example_retry",
    "ann@lorentz.example",
    "root://ann@door.example.org//data",
    "/DC=org/DC=example/OU=Users/CN=ann/CN=123456/CN=Ann Smith",
    "CN = Ann Smith, O = Example",
    "+41 22 000 00 00",
    "call +41220000000.",
    "+1 (630) 555-0100",
    "+1-630-555-0100",
    "+1.630.555.0100",
    "+33.4.00.00.00.00",
    "tel:+49 (0)30 / 0000000",
    "/home/ann",
    "cd\n/nfs/home2/ann/work",
    "-I/home/ann/include",
    "/Users/ann/analysis",
    "C:\\Users\\ann",
    "/afs/cern.ch/user/a/ann",
    "/eos/home-a/ann",
    "/store/user/ann/skim.root",
    "https://door.example.org/eos/user/a/ann/f.root",
    "see https://example.org and /home/ann",
    "/afs/cern.ch/work/a/ann/skim",
    "/nashome/a/ann",
    "cd ~ann/analysis",
    "db_password",
    "--password=made-up",
    "oracle://ann:made-up@db/conditions",
    "oracle://ann:123.456@db/conditions",
    "20231234@student.example.edu",
    "ann.19.85@example.org",
    "27279.93@schedd.example.org by ann@example.org",
    "CN=ann.smith",
    "CN=ann.m.li",
    "CN=ann.marie.smith,O=Example",
    "/CN=host.example.org/CN=Ann Smith",
    "/CN=host.example.org/emailAddress=ann@example.org",
    "store/user/ann/skim.root",
    "/home/ann/docs/user/guide.md",
    "/store/user/ann.smith",
]
PHYSICS = [
    "MadGraph5_aMC@NLO.2.6.5",
    "MadGraph5_aMC@NLO 2.6.5 + Pythia 8.240",
    "MG5_aMC@NLO.v2.6.5",
    "aMC@NLO.Herwig",
    "aMC@NLO+Pythia8.EvtGen",
    "MEPS@NLO.Sherpa.ttbar",
    "MiNNLO@NNLO.nominal",
    "pp@13TeV.nominal",
    "PbPb@5.02TeV.minbias",
    "ee@Zpole.root",
    "root@6.28.04",
    "HLT:@relval2016",
    "125.1 +0.012 -0.010",
    "125.1+0.012-0.010",
    "172.5 +0.33 -0.41 (stat) +0.7 -0.6 (syst)",
    "831760 +19770 -29200",
    "831760 +19770-29200",
    "5000 +120 -110 +300 -280",
    "+0.000012345678",
    "+1.23456789e+10",
    "+12345.678901",
    "+46.2330 +6.0557",
    "00h42m44.3s +41 16 09.0",
    "160404-163869",
    "Run2012B+2012C 190456-208686",
    "2012-04-05",
    "2012-04-05T10:00:00+02:00",
    "2012-04-05 10:00:00.123456 +0200",
    "12345678901234567890",
    "+12345678901234567890",
    "/DoubleMuParked/Run2012B-22Jan2013-v1/AOD",
    "/TT_TuneCUETP8M2T4_13TeV-powheg-pythia8/RunIISummer16-PUMoriond17_80X_v6-v1/USER",
    "/store/mc/RunIISummer20UL16/DYJetsToLL/NANOAODSIM/106X_v17-v1/0.root",
    "mc16_13TeV.410470.PhPy8EG_A14_ttbar_hdamp258p75_nonallhad.deriv.DAOD_PHYS.e6337_s3126",
    "FT_53_LV5_AN1::All",
    "106X_mcRun2_asymptotic_v17",
    "adler32:0a1b2c3d",
    "sha256-47DEQpj8HBSa+123456789W5JCeuQeRkm5NMpJWZG3hSuFU=",
    "cmssw@sha256:0123456789abcdef",
    "10.7483/OPENDATA.CMS.YLIC.86ZZ",
    "https://doi.org/10.1016/j.physletb.2012.08.021",
    "https://home.cern/science/experiments",
    "https://example.org/home/index.html",
    "https://root.cern/doc/users/guide?cn=all",
    "root://eospublic.cern.ch//eos/opendata/cms/f.root",
    "git@github.com:cms-sw/cmssw.git",
    "ssh://git@gitlab.cern.ch:7999/atlas/athena.git",
    "CN=6",
    "~140/fb",
    "https://example.org/~higgs/plots",
    "readable without a password",
    "/eos/work/skims/a.root",
    "27279.93@justin-prod-sched01.example.org",
    "job 12345.0@jobsub01.fnal.gov, 12346.0@jobsub01.fnal.gov",
    "/DC=ch/DC=cern/OU=computers/CN=eospublic.cern.ch",
    "CN=host/door-1.example.org,O=Example",
    "CN = *.example.org",
    "docs/user/guide.md",
    "docs/user/tutorial/first_steps.ipynb",
    "guides/users/intro.rst",
]


@pytest.mark.parametrize("text", PERSONAL)
def test_a_personal_text_is_found_at_any_depth(text):
    for value in (text, {"shift": [{"crew": [1, None, text]}]}, [{text: True}]):
        assert looks_personal(value)
        assert may_be_personal(json.dumps(value, ensure_ascii=False))


@pytest.mark.parametrize("text", PHYSICS)
def test_physics_passes(text):
    assert not looks_personal(text)


def test_a_release_covers_its_whole_text_or_the_paths_below_its_folder_and_no_more():
    released = ["help@example.org", "/CN=Robot", "/store/user/AGC/", "/eos/opendata/rucio/user/"]
    assert all(map(can_be_released, released))
    assert not any(map(can_be_released, ["", "/", "/store/", "@", "example.org"]))
    passing = ["help@example.org", "/CN=Robot", "root://door//store/user/AGC/a", "/eos/opendata/rucio/user/ann/a"]
    assert all(map(looks_personal, passing))
    assert not looks_personal({"all": passing}, released)
    for text in (
        "self-help@example.org",
        "help@example.org, ann@example.org",
        "/CN=Robot Ann",
        "/store/user/AGC2/a",
        "/private/store/user/AGC/a",
        "/store/user/AGC/a /store/user/ann/b",
        "/store/user/AGC/ann@example.org",
    ):
        assert looks_personal([*passing, text], released), text
