"""All targets; every reader of the package is under one of them.

- ``_core.files.config_file.read_config_file``: config-toml, config-json, preset,
  request
- ``_core.files.config_file.parse_override``: overrides
- ``_core.dataclass_parsing.parse_dataclass_strict``: all of these
- ``_core.files.text_file.read_text``: all of these and the graphs
- ``topology.readers.graph_file.read_graph``: graphml, gml, edges
- ``_core.files.safetensors_io.from_safetensors``: safetensors, run
- ``simulation.folder.run_folder`` (JSON, text, results): results, run
- ``accounting.ledger.privacy_ledger.PrivacyLedger.load``: ledger, run
- ``accounting.certificate.from_json``: certificate, run
- ``evaluation.audits.result.from_json``: audit, run
- ``simulation.folder.run_io.read_run``, ``read_state``: run
- ``simulation.folder.run_io.read_personal``: run
- ``tracing.save_traces``: run
- ``simulation.folder.checkpoint``, ``simulation.resuming``: resume
- ``unlearning.storage.outcomes.load_outcomes``: run
- ``reporting.results.ledgers.RunLedgers``: run, cli
- ``_core.files.array_file.read_arrays``, ``arrays``: npz, npy, tensors
- ``data.formats.parquet_images.read_images``: parquet
- ``data.formats.mnist_cifar`` (MNIST, CIFAR-10): mnist, cifar
- ``cli`` (arguments): cli
- ``sweeps.load_sweep``, ``Sweep.cases``: sweep
"""

from fuzz import (
    cli_target,
    data_targets,
    folder_targets,
    stored_targets,
    sweep_target,
    text_targets,
)

TARGETS = {
    target.name: target
    for module in (
        text_targets,
        sweep_target,
        stored_targets,
        folder_targets,
        data_targets,
        cli_target,
    )
    for target in module.TARGETS
}


def shares(n: int, names: list[str]) -> dict[str, int]:
    """Split ``n`` inputs over targets by their shares, at least one each."""
    total = sum(TARGETS[name].share for name in names)
    return {name: max(1, round(n * TARGETS[name].share / total)) for name in names}
