"""A store on disk that receives signed segments by whatever way they come: in the wrong order,
twice, and altered. It ends with what the author signed.
"""

import tempfile
from pathlib import Path

from nsync import Namespace, SigningKey, attach, dataset, file, trial_charter

key = SigningKey.generate()
charter = trial_charter({"ska": key})
with tempfile.TemporaryDirectory() as directory:
    here, there = (f"sqlite:///{Path(directory, name)}" for name in ("here.db", "there.db"))
    with Namespace.open(here, charter, key) as author, Namespace.open(there, charter) as reader:
        author.publish(dataset("ska:d1"))
        for n in range(3):
            author.publish(file(f"ska:f{n}", 1000), attach("ska:d1", f"ska:f{n}"))
        everything = {head.author: [] for head in author.log.heads()}
        first, *rest = [segment.frame for segment in author.log.segments_after(everything, 1 << 20)]
        altered = first[:-1] + bytes([first[-1] ^ 1])
        deliveries = {"without the first": rest, "altered": [altered], "all, some twice": [first, *rest, *rest]}
        for how, frames in deliveries.items():
            receipt = reader.log.receive(frames, "somebody")
            print(f"{how}: {receipt.stored} stored, {len(receipt.refusals)} refused")
        print(f"{reader.pull(author)} changesets took effect")
        assert list(reader.dids()) == list(author.dids())
