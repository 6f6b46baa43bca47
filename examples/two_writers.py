"""Two instances write about the same names, and neither has seen what the other says. Then each
hears the other, and both show the same.

The scope `atlas.shared` is atlas's, which lets cms write in it.
"""

from nsync import Namespace, SigningKey, attach, dataset, detach, file, grant, trial_charter

keys = {name: SigningKey.generate() for name in ("atlas", "cms")}
charter = trial_charter(keys)
with (
    Namespace.open("sqlite://", charter, keys["atlas"]) as atlas,
    Namespace.open("sqlite://", charter, keys["cms"]) as cms,
):
    atlas.publish(grant("cms", "atlas.shared", "write"))
    atlas.publish(dataset("atlas.shared:d1"), file("atlas.shared:f1", 10), attach("atlas.shared:d1", "atlas.shared:f1"))
    cms.pull(atlas)

    atlas.publish(detach("atlas.shared:d1", "atlas.shared:f1"), file("atlas.shared:f2", 1))  # neither of these two
    cms.publish(attach("atlas.shared:d1", "atlas.shared:f1"), file("atlas.shared:f2", 2))  # has seen the other
    atlas.pull(cms)
    cms.pull(atlas)

    assert list(atlas.dids()) == list(cms.dids()) and atlas.conflicts() == cms.conflicts()
    print("both show in d1:", *(did.name for did, _ in atlas.files("atlas.shared:d1")))
    for about, conflict in atlas.conflicts():
        print(f"{about}: {conflict.rule}")
        print(f"{conflict.winner} is kept, {conflict.loser} is not")
