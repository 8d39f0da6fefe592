"""The requests that protocols with a claim refuse in each setting, and no others."""

LOCAL = {"at-peer.r2d", "at-peer.retrain"}
REWIND = {"at-peer.r2d, whole network"}
NEED_NOISE = {"dp-gossip", "langevin"}
NEED_CONVEXITY = {*REWIND, "certified-removal"}
OWN_MODELS = {"own-models", "wu2026"}
NEED_RELIABILITY = {*NEED_CONVEXITY, *OWN_MODELS, "noisy-fine-tune", "one-shot-newton"}
NEWTON = {*OWN_MODELS, "newton-fisher", "one-shot-newton"}
NOT_PRIVATE = {*REWIND, "fast-retrain", "short-retrain"}

_OF_ALL_KINDS = {
    "one peer": {*NEWTON, "rr-du"},
    "neural network": NEED_CONVEXITY,
    "dropout": NEED_CONVEXITY,
    "class weights": {*NEED_CONVEXITY, "one-shot-newton"},
    "batch normalization": {*NEED_CONVEXITY, *NEWTON, "at-peer.r2d"},
    "lost messages": NEED_RELIABILITY,
    "four faults": NEED_RELIABILITY,
    "table, four faults": NEED_RELIABILITY,
    "departed owner": {*NEED_RELIABILITY, *LOCAL, "fine-tune"},
    "table, unreached peer": {*NEED_RELIABILITY, *LOCAL, "fine-tune"},
    "private, clipped hard": NOT_PRIVATE,
    "private, contracting": NOT_PRIVATE,
    "table, default rate": NEED_RELIABILITY,
    "image generator": {*NEED_RELIABILITY, *LOCAL, *NEWTON, "rr-du"},
}
_IMPOSSIBLE = {("one peer", "peer"), ("table, default rate", "class")}


def is_refused(setting, request):
    """Return whether a request of ``sequences.events`` must raise an error."""
    name, kind = request.family, request.kind
    if request.options == "reentry=rewind_network":
        name += ", whole network"
    if (setting, kind) in _IMPOSSIBLE or name in _OF_ALL_KINDS.get(setting, ()):
        return True
    if name == "at-peer.sisa":
        return setting != "one peer"  # it would discard what the other peers taught
    if name in NEED_NOISE:
        return kind == "peer" or setting != "private, contracting"
    return name in LOCAL and kind == "peer"  # the owner would have nothing to train on
