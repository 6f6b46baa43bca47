"""Two databases that know nothing of each other come to show the same: no Rucio, no network."""

from nsync import Namespace, SigningKey, attach, dataset, file, trial_charter

key = SigningKey.generate()
charter = trial_charter({"atlas": key})
with Namespace.open("sqlite://", charter, key) as here, Namespace.open("sqlite://", charter) as there:
    here.publish(dataset("atlas.open:d1"), file("atlas.open:f1", size=10), attach("atlas.open:d1", "atlas.open:f1"))
    there.pull(here)
    for did, entry in there.files("atlas.open:d1"):
        print(f"the copy has {did}, with {entry.size} bytes, from {entry.origin}")
