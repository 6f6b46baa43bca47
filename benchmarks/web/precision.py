"""Measures how many of the first ten hits are right, among the records of CERN's portal.

    python -m benchmarks.web.precision CHECKOUT_OF_OPENDATA.CERN.CH/data/records

The queries were written down before the search was made for them. Do not adapt them to it. Where
fewer than ten records are right, only that many hits count. A missing hit is a wrong one.
"""

from __future__ import annotations

import json
import re
import statistics
import sys
from pathlib import Path
from typing import Any

from benchmarks import instances
from benchmarks.web.readers import add_records

QUERIES: dict[str, dict[str, str]] = {
    "13 TeV": {"energy": '"13TeV'},
    "7 TeV": {"energy": '"7TeV'},
    "8TeV": {"energy": '"8TeV'},
    "2.76 TeV": {"energy": '"2.76TeV'},
    "5.02 tev": {"energy": '"5.02TeV'},
    "900 GeV": {"energy": '"0.9TeV'},
    "ATLAS 13 TeV": {"experiment": "ATLAS", "energy": '"13TeV'},
    "higgs 7 TeV": {"subject": "higgs", "energy": '"7TeV'},
    "CMS collision 2012": {"experiment": "CMS", "type": "Collision", "date_created": "2012"},
    "DELPHI 1994": {"experiment": "DELPHI", "date_created": "1994"},
    "ALICE Pb-Pb": {"experiment": "ALICE", "energy": "Pb-?Pb"},
    "JADE logbook": {"experiment": "JADE", "type": "Logbook"},
    "OPERA tau neutrino": {"experiment": "OPERA", "title": "tau"},
    "simulat*": {"subject": "simulat"},
    "luminosit*": {"subject": "luminosit"},
    "collisio*": {"subject": "collisio"},
    "neutrin": {"subject": "neutrin"},
    "physl": {"distribution": "physlite"},
    "mastercl*": {"subject": "masterclass"},
    "t-channel": {"title": "(?<![a-z])t[-_ ]?chan"},
    "s-channel": {"title": "(?<![a-z])s[-_ ]?chan"},
    "mag down": {"magnet_polarity": "MagDown"},
    "LHCb mag up 2012": {"magnet_polarity": "MagUp", "date_created": "2012"},
    "heavy-ion": {"subject": "heavy.ion"},
    "J/ψ": {"title": "j/?psi"},
    "ttbar": {"title": "ttbar|/TT(Jets|To|_)"},
    "Drell-Yan": {"subject": "drell.yan|/DY"},
    "McCauley": {"authors": "McCauley"},
    "Stefan Wunsch": {"authors": "Wunsch, Stefan"},
    "Olsson JADE": {"authors": "Olsson", "experiment": "JADE"},
    "dimuon csv": {"title": "dimuon|two muons|mumu", "distribution": '"csv"'},
    "csv": {"distribution": '"csv"'},
    "nanoaod 2016": {"distribution": "nanoaod", "date_created": "2016"},
    "miniaodsim": {"distribution": "miniaodsim"},
    "LHCb mdst": {"experiment": "LHCb", "distribution": '"mdst"'},
    "410470": {"files": r"[._]410470\."},
    "345060": {"files": r"[._]345060\."},
    "CMSSW_7_6_7": {"system_details": "CMSSW_7_6_7"},
    "/DoubleElectron/Run2012B-22Jan2013-v1/AOD": {"title": '"/DoubleElectron/Run2012B-22Jan2013-v1/AOD'},
    "doublemuparked": {"title": "DoubleMuParked"},
    "SingleMu Run2011A": {"title": "SingleMu", "run_period": "Run2011A"},
    "HLT_IsoMu24": {"title": "HLT_IsoMu24"},
    "muon -trigger": {"title": "mu", "type": "^(?!.*Trigger)"},
    "higgs -CMS": {"subject": "higgs", "experiment": "^(?!.*CMS)"},
    "masterclass -ATLAS": {"subject": "masterclass", "experiment": "^(?!.*ATLAS)"},
    "TOTEM OR PHENIX": {"subject": "TOTEM|PHENIX"},
    "DELPHI 1992 OR 1993": {"experiment": "DELPHI", "date_created": "1992|1993"},
    '"single top"': {"subject": "single.?top"},
    '"validated runs"': {"title": "validated runs"},
    '"virtual machine"': {"type": '"VM"'},
}
"""Gives for each query what the fields of a right record match, as JSON in any letter case."""

_FIELDS = {
    "energy": ("collision_information",),
    "title": ("title", "title_additional"),
    "subject": ("title", "title_additional", "keywords", "categories", "type", "experiment"),
}


def main(folder: Path) -> None:
    from tests.support.web.guest_server import serving

    listed = (record for path in sorted(folder.glob("*.json")) for record in json.loads(path.read_bytes()))
    records = {f"record-{record['recid']}": record for record in listed}
    shares = []
    with instances.on_postgres("atlas") as atlas:
        add_records(atlas, records.items())
        with serving(atlas) as client:
            for text, patterns in QUERIES.items():
                right = {name for name, record in records.items() if _is_right(record, patterns)}
                wanted = min(10, len(right))
                answer = client.get("/nsync/public/records", query_string={"text": text, "limit": wanted})
                hits = {hit["name"] for hit in answer.get_json()["records"]}
                shares.append(len(hits & right) / wanted)
                print(f"{len(hits & right):2} of {wanted:2}  {text}")
    print(f"{statistics.mean(shares):.3f} for {len(shares)} queries among {len(records)} records")


def _is_right(record: dict[str, Any], patterns: dict[str, str]) -> bool:
    for field, pattern in patterns.items():
        values = [record.get(key) for key in _FIELDS.get(field, (field,))]
        if not re.search(pattern, json.dumps(values), re.IGNORECASE):
            return False
    return True


if __name__ == "__main__":
    instances.home()
    main(Path(sys.argv[1]))
