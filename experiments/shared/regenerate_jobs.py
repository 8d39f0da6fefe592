"""The jobs of ``regenerate.py``: which script produces which committed files."""

import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

MEASURED = r"(?!simulated[_-]).*(seconds|cpu_s|cpu-time|peak_gb).*"


@dataclass(frozen=True, kw_only=True)
class Job:
    """The calls of one script that produce some committed files.

    Attributes:
        name: Name of the job and of its record.
        script: Path below ``experiments``. The committed files lie in the folder
            ``expected`` beside it.
        files: Path below the script's output folder, by committed name.
        calls: The overrides of each call of the full preset. The calls share their
            output folder, and the files are taken after the last.
        expected_errors: Prefixes of the errors that count as a sweep case's result.
        whole: The settings that the small run of ``--check`` takes from the record, to
            reach every method of the committed tables. The rest is the quick preset.
        small: Further overrides of the small run.
        measured: Pattern of the columns with measured time or memory, which ``--check``
            ignores.
        unchecked: Why the job has no small run, if it has none.
        updates_rows: Whether the script takes ``update=true``, for ``--rows``.
    """

    name: str
    script: str
    files: dict[str, str]
    calls: tuple[tuple[str, ...], ...] = ((),)
    expected_errors: tuple[str, ...] = ()
    # These do not affect the files, so they stay out of the digest of the repr.
    whole: tuple[str, ...] = field(default=(), repr=False)
    small: tuple[str, ...] = field(default=(), repr=False)
    measured: str = field(default=MEASURED, repr=False)
    unchecked: str = field(default="", repr=False)
    updates_rows: bool = field(default=False, repr=False)


def job(name: str, *outputs: str, script: str = "", **more: Any) -> Job:
    """Return a job.

    Without ``script``, ``name`` is ``<folder>/<name>`` and the script is
    ``<folder>/<name>.py``. The output ``a.csv`` is committed as ``<name>.csv``, and
    ``b=a.csv`` as ``<name>_b.csv``.
    """
    script, name = script or f"{name}.py", Path(name).name
    files = {}
    for output in outputs:
        part, _, path = output.rpartition("=")
        files[name + (f"_{part}" if part else "") + Path(path).suffix] = path
    return Job(name=name, script=script, files=files, **more)


def overrides(**values: Any) -> tuple[str, ...]:
    """Return settings as ``key=value`` arguments."""
    return tuple(f"{key}={json.dumps(value)}" for key, value in values.items())


MNIST = overrides(data=["mnist"], places=["one model"], seeds=[310, 311, 312, 313, 314])
MANIF = '"manif-smc, input","manif-centroid","fine-tune","salun","scrub"'
MANIF_ON_MNIST = (
    f'methods=["manif-smc","manif-smc, fixed margin",{MANIF},"l1-sparse","sfron",'
    '"sfron + dual","boundary-shrink"]'
)
DUAL_PAIRS = [
    base + variant
    for base in ("neg-grad-plus", "salun", "scrub", "sfron")
    for variant in ("", " + dual")
]
CIFAR = ('data=["cifar10"]', 'places=["one model"]', 'settings=["random-10"]')
COMPARED = ("data", "places", "methods", "extra_metrics")
TWO_SEEDS = overrides(seeds=[0, 1])  # for columns with a standard deviation
# The boundary methods need a class, and the attack success rate needs a backdoor.
TWO_FORGET_SETS = overrides(settings=["class", "backdoor"])
LUNE = ("network.lune_only=true",)
PRETRAINED = ("model", "revision", "answer_tokens")
ON_ONE_CORE = overrides(
    rows=12_000,
    test_rows=4000,
    shrink=2,
    width=8,
    rounds=300,
    augment=False,
    poisoned=0.5,
    patch=3,
    rate_factors=[0.5, 2, 4],
)
BOTH_GRAPHS = overrides(graphs=["complete", "ring"])
DEEP_NETWORKS = {
    "batch": (*BOTH_GRAPHS, 'models=["resnet8-batch"]'),
    "group": (*BOTH_GRAPHS, 'models=["resnet8-group"]'),
    "vgg": ('models=["vgg-group"]',),
}
UNSUPPORTED = ("UnsupportedRequestError:", "UnsupportedModelError:")
JOBS = (
    job(
        "studies/privacy/audit_grid",
        "table.csv",
        small=overrides(replicas=40, rounds=10),
        whole=("most",),
    ),
    job(
        "studies/privacy/audit_tight",
        "table.csv",
        small=overrides(replicas=40),
        whole=("instances",),
    ),
    job(
        "studies/convex_models/certified_images",
        "table.csv",
        "certified_images.png",
        small=overrides(pixel_rounds=2),
        whole=("on_pixels",),
    ),
    job(
        "studies/convex_models/certified_networks",
        "table.csv",
        "accuracy.png",
        whole=("networks", "kernel"),
    ),
    job("r2d/certified_rewind", "table.csv", "certified_rewind.png"),
    job("r2d/certified_rewind_nonconvex", "table.csv"),
    job("studies/protocols/churn", "table.csv", "rounds.png"),
    job(
        "studies/single_model/compare_methods",
        "table.csv",
        "dual=dual.csv",
        "compare_methods.png",
        small=TWO_FORGET_SETS,
        whole=("methods", "places"),
    ),
    job(
        "compare_methods_manif",
        "table.csv",
        script="studies/single_model/compare_methods.py",
        calls=((*MNIST, MANIF_ON_MNIST, "extra_metrics=false"),),
        small=TWO_FORGET_SETS,
        whole=COMPARED,
    ),
    job(
        "compare_methods_manif_cifar10",
        "table.csv",
        script="studies/single_model/compare_methods.py",
        calls=((*CIFAR, f"methods=[{MANIF}]", "seeds=[300]", "extra_metrics=false"),),
        whole=(*COMPARED, "settings", "seeds"),
    ),
    job(
        "compare_methods_mnist",
        "dual=dual.csv",
        script="studies/single_model/compare_methods.py",
        calls=((*MNIST, f"methods={json.dumps(DUAL_PAIRS)}", "extra_metrics=false"),),
        whole=COMPARED,
    ),
    job(
        "studies/protocols/deletion_capacity",
        "table.csv",
        "steps=steps.csv",
        "deletion_capacity.png",
        small=TWO_SEEDS,
        whole=("epsilons",),
    ),
    job("studies/training/epidemic_learning", "table.csv", "accuracy.png"),
    job(
        "studies/training/gossip_algorithms",
        "table.csv",
        "gossip_algorithms.png",
        small=overrides(of_a_family=100, seeds=[1]),  # its walk reaches every peer
        whole=("rounds",),
        measured="",
    ),
    job(
        "forget_and_explain/graph_unlearning_verify",
        "table.csv",
        "lines=lines.csv",
        calls=((), ('graphs=["coauthor-cs"]', 'backbones=["gcn"]', "epochs=50")),
        small=overrides(graphs=["cora"], epochs=50),
        whole=("backbones", "methods", "fraction"),
    ),
    job(
        "graph_unlearning_verify_coauthor",
        "table.csv",
        script="forget_and_explain/graph_unlearning_verify.py",
        calls=(
            overrides(graphs=["coauthor-cs"], backbones=["gat"], epochs=50)
            + overrides(methods=["idea", "graph-editor", "gnn-delete"])
            + overrides(references=3, seeds=[100], workers=1),
        ),
        small=overrides(graphs=["cora"], backbones=["gat"], epochs=50),
        whole=("methods", "fraction"),
    ),
    job(
        "graph_unlearning_verify_physics",
        "table.csv",
        script="forget_and_explain/graph_unlearning_verify.py",
        calls=(
            overrides(graphs=["coauthor-physics"], backbones=["gcn"], epochs=50)
            + overrides(methods=["idea", "graph-editor", "gnn-delete"])
            + overrides(references=3, seeds=[100], workers=1),
        ),
        small=overrides(graphs=["cora"], backbones=["gcn"], epochs=50),
        whole=("methods", "fraction"),
    ),
    job("dual_optim/image_generation", "table.csv", "tuning=tuning.csv", "seed10.png"),
    job("studies/training/influence_spread", "table.csv"),
    job(
        "lune/lm_lune",
        "table.csv",
        "ring=ring.csv",
        "tuning=tuning.csv",
        small=overrides(step_share=0.33),
        whole=PRETRAINED,
    ),
    job(
        "studies/language/lm_reinfection",
        "table.csv",
        "known.png",
        small=overrides(width=64, steps=300, rounds=4),
        whole=("aggregations", "keep"),
    ),
    job(
        "stealthy_attack/lm_stealthy_attack",
        "table.csv",
        "utility.png",
        small=overrides(steps=4),
        whole=PRETRAINED,
    ),
    job(
        "lm_stealthy_network",
        "network.csv",
        script="stealthy_attack/lm_stealthy_attack.py",
        calls=(("network=true",),),
        whole=("network",),
    ),
    job(
        "studies/language/lm_tofu_tiny",
        "table.csv",
        "tuning=tuning.csv",
        small=overrides(width=64, steps=200, trials=0),
        whole=("methods",),
    ),
    job(
        "lm_tofu_network",
        "network.csv",
        script="studies/language/lm_tofu_tiny.py",
        calls=(("pretrained=true",),),
        whole=("pretrained",),
        small=("network.model=tiny", "network.questions=2", "network.rounds=2"),
    ),
    job(
        "lm_tofu_lune",
        "network.csv",
        script="studies/language/lm_tofu_tiny.py",
        calls=(
            (
                "pretrained=true",
                *LUNE,
                'network.model="distilbert/distilgpt2"',
                'network.revision="2290a62682d06624634c1f46a6ad5be0f47f38aa"',
                "network.first_author=12",
                "network.questions=5",
                "network.rounds=15",
            ),
        ),
        whole=("pretrained",),
        small=(*LUNE, "network.model=tiny", "network.questions=2", "network.rounds=2"),
    ),
    job("studies/protocols/graph_forgetting", "table.csv"),
    job("manif_smc/manif_observation", "table.csv"),
    job(
        "studies/protocols/one_shot",
        "convex=convex.csv",
        "networks=networks.csv",
        "one_shot.png",
        whole=("features", "models"),
    ),
    job(
        "studies/privacy/pairwise_privacy", "table.csv", "epsilon.png", small=TWO_SEEDS
    ),
    job(
        "studies/training/poisoned_peer",
        "table.csv",
        "reach.png",
        whole=("rules", "peers"),
    ),
    job("studies/convex_models/random_conv", "table.csv"),
    job("studies/privacy/reconstruction", "summary.csv"),
    job("r2d/rewind_rivals", "table.csv", "tuning=tuning.csv", whole=("rivals",)),
    job("reproduce_ahsan2026", "table.csv", script="forget_and_explain/ahsan2026.py"),
    job(
        "reproduce_lamri2026",
        "table.csv",
        "lamri2026.png",
        script="rr_du/lamri2026.py",
        small=overrides(rounds=100),
        whole=("arms", "nominal_epsilons"),
    ),
    job(
        "reproduce_lamri2026_cifar10",
        "table.csv",
        "tuning=tuning.csv",
        script="rr_du/lamri2026.py",
        calls=(("dataset=cifar10",),),
        small=overrides(rounds=100),
        whole=("arms", "nominal_epsilons", "rate_factors"),
    ),
    job("reproduce_lamri2026_audit", "table.csv", script="rr_du/lamri_audit.py"),
    job("reproduce_non_iid", "table.csv", script="newton_fisher/non_iid.py"),
    *(
        job(
            f"reproduce_resnet_{name}",
            "table.csv",
            script="studies/protocols/resnet.py",
            calls=((*ON_ONE_CORE, *cases),),
            whole=("models", "graphs", "rate_factors"),
        )
        for name, cases in DEEP_NETWORKS.items()
    ),
    job(
        "reproduce_wu2026",
        "removal=removal.csv",
        "slopes=slopes.csv",
        "wu2026.png",
        script="newton_fisher/wu2026.py",
        whole=("models", "caps"),
    ),
    job(
        "studies/privacy/sweep_privacy",
        "full/table.csv",
        "full/figures/privacy-utility.png",
        small=overrides(name="full", epsilons=[1.0, 8.0], seeds=[0, 1], jobs=1),
    ),
    job(
        "studies/training/sweep_topology",
        "full/families.csv",
        "correlations=full/correlations.csv",
        "full/figures/front-against-gap.png",
        small=overrides(name="full", peers=[9], jobs=1),
    ),
    job(
        "studies/protocols/unlearning_benchmark",
        "unlearning_benchmark.csv",
        "unlearning_benchmark.png",
        expected_errors=UNSUPPORTED,
        small=overrides(seeds=[1, 2], rounds=20),
        whole=("models", "requests", "protocols"),
    ),
    job(
        "unlearning_benchmark_mnist",
        "means.csv",
        "seeds=seeds.csv",
        script="studies/protocols/unlearning_benchmark.py",
        calls=(("data=mnist",),),
        updates_rows=True,
        # Softmax regression has no hidden representation for ManiF-SMC.
        expected_errors=(*UNSUPPORTED, "MissingInputError: model: must have features"),
        small=overrides(seeds=[1, 2], rounds=20, peers=7),
        whole=("models", "topologies", "requests", "protocols"),
    ),
    job(
        "siu/vlm_siu",
        "table.csv",
        "answers.png",
        whole=("width", "layers", "training_steps", "steps"),
    ),
    job(
        "vlm_siu_network",
        "network.csv",
        script="siu/vlm_siu.py",
        calls=(("network=true", "pretrained=true"),),
        unchecked="the steps of its variants cannot be reduced",
    ),
    job(
        "vlm_siu_smolvlm",
        "smolvlm.csv",
        script="siu/vlm_siu.py",
        calls=(("pretrained=true",),),
        unchecked="the steps of its variants cannot be reduced",
    ),
    job("rr_du/walks", "table.csv", "convergence=convergence.csv"),
)
