"""From a DOI to a plot: the mass of the muon pairs in a record, read without an account.

    NSYNC_FROM=https://rucio.example.org python doi_to_plot.py 10.5072/atlas.d1 mass.png

It needs rucio-nsync[client], uproot and matplotlib. `nsync produce` makes such records.
"""

import sys

import numpy as np
import uproot
from matplotlib.figure import Figure

from nsync.client import as_text, cite

doi, picture = sys.argv[1:]
edges = np.arange(60, 121)  # GeV
counts = np.zeros(len(edges) - 1, int)
for events in uproot.iterate(f"nsync://{doi}/*.root:Events", ["Muon_pt", "Muon_eta", "Muon_phi"], cut="nMuon == 2"):
    pt, eta, phi = (np.asarray(events[f"Muon_{name}"]).reshape(-1, 2).T for name in ("pt", "eta", "phi"))
    mass = np.sqrt(2 * pt[0] * pt[1] * (np.cosh(eta[0] - eta[1]) - np.cos(phi[0] - phi[1])))
    counts += np.histogram(mass, edges)[0]

figure = Figure()
figure.add_subplot(xlabel="mass of the muon pair [GeV]", ylabel="events", title=doi).stairs(counts, edges)
figure.savefig(picture)
print(f"{counts.sum()} pairs, the peak at {edges[counts.argmax()]} GeV")
print("Cite:", *map(as_text, cite(doi)))
