"""The form in which a protocol enters the key of its noise.

A key covers a protocol's options. Those that 0.9.0 deleted still enter it, at the value
that is now fixed, and a former preset enters it under the name of its protocol. A seed
therefore gives the noise that it gave in 0.8.0.
"""

from collections.abc import Mapping
from typing import Any

_NEWTON = {
    "use": "newton-fisher",
    "target": "consensus",
    "influence_weights": "resolvent",
    "calibration": "analytic",
    "convex_head": False,
    "assume_secure_aggregation": False,
}
_WALK = {
    "use": "rr-du",
    "scope": "view_joint",
    "certify": "retrain",
    "walk": "auto",
    "lazy": 0.0,
    "natural_visit": "exclude",
    "visit_correction": "auto",
    "max_visit_weight": 10.0,
    "alignment": "exact",
    "residual_cap": None,
    "delta0": "proven",
    "release_noise_std": None,
    "visit_noise_std": None,
    "segment_subsampling": None,
    "calibration": "derived",
    "max_visits": None,
    "dissemination": "tree",
}
_FIXED: Mapping[str, Mapping[str, Any]] = {
    "newton-fisher": _NEWTON,
    "wu2026": _NEWTON | {"influence_weights": "uniform"},
    "own-models": _NEWTON | {"influence_weights": "uniform"},
    "rr-du": _WALK | {"clip_norm": None, "radius": None},
    "lamri2026": _WALK
    | {
        "alignment": "lightweight",
        "calibration": "lamri_view",
        "public_radius": None,
        "noise_mode": "simulated",
    },
    "at-peer": {
        "counterpart": None,
        "influence_weights": "uniform",
        "dissemination": "tree",
        "influence_threshold": 0.0,
        "reach": None,
        "share_forget": False,
        "maintain_steps": 0,
        "maintain_threshold": 0.5,
    },
    "gradient-ascent": {"max_retain_drop": None, "probe_rows": 256},
    "l1-sparse": {"plain_epochs": 0},
    "negated-update": {"within_round": False},
    "salun": {"score": "forget"},
    "scrub": {"rewind": False, "holdout": 0.1},
}


def keyed_form(form: Mapping[str, Any]) -> dict[str, Any]:
    """Return a built-in protocol's table with the options that are now fixed."""
    keyed = {**form, **_FIXED.get(form["use"], {})}
    for name in ("method", "base"):
        if isinstance(nested := keyed.get(name), dict) and "use" in nested:
            keyed[name] = keyed_form(nested)
    if keyed.get("noise_enters") == "gradient":  # this was the unstored default
        del keyed["noise_enters"]
    return keyed
