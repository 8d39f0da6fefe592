"""Where modules of version 0.1.0 are: their old paths go on working.

An old path gives the same module as the new one, so that classes stay the same.
"""

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType

# New folder -> old paths in it, with the new name where it is another one.
_FOLDERS = {
    "_base": (
        "_arrays=arrays _assumption=assumption _fields=fields _html=html "
        "_kill_hook=kill_hook _limits=limits _names=naming _settings=settings "
        "_stats=stats _stopping=stopping _strict=strict _validate=validate"
    ),
    "_files": (
        "_arrayfile=array_file _configfile=config_file _disk=disk _jsontext=json_text "
        "_temporary=temporary _textfile=text_file store.files store.lines "
        "store.understood=damage"
    ),
    "topology": (
        "topology._adjacency=adjacency topology._order=order topology._simple=simple "
        "topology._spectrum=spectrum"
    ),
    "topology.reading": (
        "topology._edge_head=edge_head topology._edge_list=edge_list "
        "topology._gml=gml topology._graph_file=graph_file topology._links=links "
        "topology._market=market topology._matrix=matrix topology._names=naming "
        "topology._neighbours=neighbours topology._pajek=pajek topology._table=table "
        "topology._xml=xml"
    ),
    "data.formats": (
        "data.arrays data.csv_numbers data.csv_table data.folders data.frames "
        "data.own data.parquet data.pictures data.table data.torch_sets data.vision"
    ),
    "data.requests": ("data.forget_items=items data.forget_text=text data.coalesce"),
    "data.assembly": ("data.arrange data.bounds data.checks data.gather data.shares"),
    "models.modules": (
        "models.dropout models.inherited models.initial models.precision "
        "models.refuse models.replaced models.single models.trial"
    ),
    "models.stacks": (
        "models.structure=linear models.convolutions models.constants models.smooth"
    ),
    "accounting.books": (
        "accounting.book accounting.journal accounting.entries "
        "accounting.accounts accounting.budget accounting.outbox"
    ),
    "accounting.noise": ("accounting.release accounting.secure_noise"),
    "accounting.bounds": (
        "accounting.network accounting.gossip_view accounting.trajectory "
        "accounting.capacity"
    ),
    "engine": ("engine.backends.contract=backend engine.backends=ray"),
    "engine.training": (
        "engine.loop engine.early engine.probe engine.loss_watch engine.private "
        "engine.keeping=saving engine.resuming engine.memory engine.device_memory"
    ),
    "engine.folder": (
        "engine.stored engine.stored_data engine.stored_forms=settings "
        "engine.stored_influence engine.stored_model engine.stored_parts "
        "engine.checkpoint engine.commit engine.progress engine.personal "
        "engine.refusals"
    ),
    "engine.rounds": (
        "engine.shard engine.local engine.gossip engine.optimizer engine.objective "
        "engine.figures=history engine.backends.inline engine.backends.recorder"
    ),
    "engine.ray": (
        "engine.backends.ray=backend engine.backends.ray_crew=crew "
        "engine.backends.ray_environment=environment engine.backends.ray_life=life "
        "engine.backends.ray_runtime=runtime engine.backends.ray_sockets=sockets "
        "engine.backends.ray_split=split engine.backends.ray_worker=worker "
        "engine.backends.auto engine.backends.fault_hook"
    ),
    "engine.kernels": ("engine.batches"),
    "engine.failures": (
        "engine.faults=plan engine.fault_models=models engine.fault_draws=draws "
        "engine.fault_mixing=mixing engine.fault_realized=realized "
        "engine.fault_rounds=rounds engine.fault_exclusion=exclusion"
    ),
    "engine.messages": (
        "engine.transport engine.faulty_transport engine.message_log=log "
        "engine.deliveries engine.exposure engine.clock"
    ),
    "engine.tracing": (
        "engine.influence engine.tangents engine.replay engine.derivatives "
        "engine.local_history engine.replicas"
    ),
    "evaluation.audits": (
        "evaluation.audit evaluation.audit_session=session "
        "evaluation.audit_store=store evaluation.audit_result=result "
        "evaluation.audit_bounds=bounds evaluation.audit_statistics=statistics "
        "evaluation.audit_noise=noise evaluation.noise_checks "
        "evaluation.audit_one_run=one_run evaluation.audit_canaries=canaries"
    ),
    "evaluation.audits.worlds": (
        "evaluation.audit_worlds=worlds evaluation.audit_replicas=replicas "
        "evaluation.audit_targets=targets evaluation.audit_certifiers=certifiers "
        "evaluation.audit_token=token evaluation.audit_rewind=rewind"
    ),
    "unlearning.kept": (
        "unlearning.attempts unlearning.store unlearning.outbox unlearning.replay "
        "unlearning.replaying=lost_state unlearning.shared_noise"
    ),
    "unlearning.requests": (
        "unlearning.membership unlearning.progress unlearning.residual "
        "unlearning.dissemination unlearning.dilution"
    ),
    "unlearning.certificates": (
        "unlearning.claims=parties unlearning.adaptivity unlearning.noise_modes "
        "unlearning.shift unlearning.influence_weights unlearning.fixed_point "
        "unlearning.retained"
    ),
    "unlearning.newton": (
        "unlearning.protocols.newton_fisher unlearning.newton_bounds=bounds "
        "unlearning.newton_checks=steps unlearning.newton_claim=claim "
        "unlearning.newton_correction=variant "
        "unlearning.newton_curvature=curvature unlearning.newton_fields=fields "
        "unlearning.newton_path=path unlearning.newton_release=noise "
        "unlearning.newton_view=requester_alone"
    ),
    "unlearning.rr_du": (
        "unlearning.protocols.rr_du unlearning.rr_du_claim=claim "
        "unlearning.rr_du_noise=noise unlearning.token unlearning.token_walk=walk "
        "unlearning.token_faults=faults unlearning.alignment"
    ),
    "unlearning.rewind": (
        "unlearning.methods.r2d unlearning.r2d_claim=claim "
        "unlearning.r2d_constants=constants unlearning.r2d_rounding=rounding "
        "unlearning.r2d_start=start unlearning.rewinding "
        "unlearning.rewind_utility=utility"
    ),
    "unlearning.one_model": (
        "unlearning.local unlearning.local_work=work unlearning.local_tasks=tasks "
        "unlearning.optimizers unlearning.recipe=training unlearning.importance "
        "unlearning.two_objectives"
    ),
    "unlearning.methods.paired": (
        "unlearning.methods.dual_optim unlearning.dual_optimizer "
        "unlearning.methods.neg_grad_plus unlearning.methods.random_label "
        "unlearning.methods.salun unlearning.methods.scrub unlearning.methods.sfron"
    ),
    "unlearning.methods.features": (
        "unlearning.methods.boundary_expand unlearning.methods.boundary_shrink "
        "unlearning.methods.unsir unlearning.methods.manif_smc unlearning.manifold "
        "unlearning.mode_connectivity"
    ),
    "unlearning.protocols": "unlearning.fine_tune_claim",
    "unlearning.at_peer": (
        "unlearning.protocols.at_peer unlearning.reentry=requester "
        "unlearning.network_claim unlearning.network_rewind"
    ),
    "graph.networks": ("graph.layers graph.models graph.logistic graph.ridge"),
    "graph.steps": ("graph.perturbed graph.influence_step graph.release"),
    "graph.evidence": (
        "graph.measures graph.distances graph.explain graph.rules graph.readings "
        "graph.attacks"
    ),
    "language.training": (
        "language.steps language.two_objectives language.losses language.refusals"
    ),
    "language.threats": (
        "language.attacks language.reinfection language.screening "
        "language.stealthy_attack"
    ),
    "results.figures": (
        "pages.sources pages.sweep_lines pages.sweep_panels=sweep_privacy"
    ),
    "plots.sweeps": "plots.sweep_networks=networks plots.sweep_privacy=privacy",
    "pages.runs": (
        "pages.claims=certificates pages.dilution pages.influence pages.methods "
        "pages.network pages.outcome pages.settings pages.training"
    ),
    "pages.sweeps": (
        "pages.sweep_explorer=explorer "
        "pages.sweep_marks=marks pages.sweep_methods=methods "
        "pages.sweep_networks=networks "
        "pages.sweep_privacy=privacy pages.sweep_tables=tables "
        "pages.sweep_words=words"
    ),
    "cli.commands": (
        "cli.audit cli.demo cli.graph cli.language cli.ledger cli.list_ cli.report "
        "cli.resume cli.run cli.sweep cli.unlearn"
    ),
    "": ("conduct=forgetting story=summary"),
    "unlearning": (
        "unlearning.nothing=no_requests unlearning.asked=arguments "
        "unlearning.forms=protocol_json"
    ),
}


def _homes() -> dict[str, str]:
    """Return old path -> new path."""
    homes = {}
    for folder, paths in _FOLDERS.items():
        for item in paths.split():
            old, _, name = item.partition("=")
            name = name or old.rpartition(".")[2]
            new = f"{folder}.{name}" if folder else name
            homes[f"dfl_unlearn.{old}"] = f"dfl_unlearn.{new}"
    return homes


MOVED = _homes()


class _Finder(MetaPathFinder, Loader):
    """Finds the new module under its old path."""

    def __init__(self) -> None:
        self._specs: dict[str, ModuleSpec | None] = {}

    def find_spec(
        self,
        fullname: str,
        path: Sequence[str] | None,
        target: ModuleType | None = None,
    ) -> ModuleSpec | None:
        """Return a spec for an old path, None for any other."""
        return ModuleSpec(fullname, self) if fullname in MOVED else None

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        """Return the module from its new path."""
        module = import_module(MOVED[spec.name])
        self._specs[spec.name] = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        """Leave the module as it is: the import system gave it the old path's spec."""
        assert module.__spec__ is not None
        module.__spec__ = self._specs.pop(module.__spec__.name)


def keep_old_paths() -> None:
    """Let old paths be imported."""
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _Finder())
