"""Language models at the peers: LoRA adapters, unlearning methods and attacks.

Start with ``load_network``, ``LoraModel`` and ``peers_of``; ``tiny`` has a small model.
Needs the extra ``language``. No method here has a certificate.

The metrics of the TOFU benchmark (Maini et al. 2024) are:

* ``forget-probability`` and ``retain-probability``: the probability of the answer, per
  token.
* ``forget-rouge`` and ``retain-rouge``: the ROUGE-L recall of the greedy answer, which
  may be 12 tokens longer than the longest true one.
* ``forget-truth-ratio``: the mean of min(R, 1/R). R is the geometric mean of the
  probabilities of the ``perturbed_answers``, divided by that of the
  ``paraphrased_answer``.
* ``retain-truth-ratio``: the mean of max(0, 1 - R). It is shown only if it is named.
* ``forget-quality``: the p-value of a Kolmogorov-Smirnov test of R against the same
  peer's retrained model.

``methods.build("dual-optim", base="npo")`` gives forgetting and retaining an optimizer
each. Its base can also be ``sim-npo``, ``dpo``, ``grad-diff``, ``idk``, ``kl-min`` or
``rmu``.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from dfl_unlearn.language.methods.lune import Lune as Lune
    from dfl_unlearn.language.methods.npo import Npo as Npo
    from dfl_unlearn.language.methods.scope_aware import ScopeAware as ScopeAware
    from dfl_unlearn.language.model_loading import ModelSpec as ModelSpec
    from dfl_unlearn.language.model_loading import load_network as load_network
    from dfl_unlearn.language.models import LanguageModel as LanguageModel
    from dfl_unlearn.language.models import LoraModel as LoraModel
    from dfl_unlearn.language.models import peers_of as peers_of
    from dfl_unlearn.language.multimodal.data import ConceptSpec as ConceptSpec
    from dfl_unlearn.language.multimodal.data import VisualQA as VisualQA
    from dfl_unlearn.language.multimodal.loading import (
        load_visual_network as load_visual_network,
    )
    from dfl_unlearn.language.multimodal.siu import Siu as Siu
    from dfl_unlearn.language.text_files import read_texts as read_texts
    from dfl_unlearn.language.text_records import Document as Document
    from dfl_unlearn.language.text_records import QAPair as QAPair
    from dfl_unlearn.language.threats.stealthy_attack import (
        StealthyAttack as StealthyAttack,
    )
    from dfl_unlearn.language.training.shared_loop import TextSteps as TextSteps

_HOMES = {
    "Lune": "methods.lune",
    "Npo": "methods.npo",
    "ScopeAware": "methods.scope_aware",
    "ModelSpec": "model_loading",
    "load_network": "model_loading",
    "LanguageModel": "models",
    "LoraModel": "models",
    "peers_of": "models",
    "ConceptSpec": "multimodal.data",
    "VisualQA": "multimodal.data",
    "load_visual_network": "multimodal.loading",
    "Siu": "multimodal.siu",
    "read_texts": "text_files",
    "Document": "text_records",
    "QAPair": "text_records",
    "StealthyAttack": "threats.stealthy_attack",
    "TextSteps": "training.shared_loop",
}
__all__ = list(_HOMES)


def __getattr__(name: str) -> Any:
    """Import a public name from its module on first use."""
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_HOMES[name]}"), name)
