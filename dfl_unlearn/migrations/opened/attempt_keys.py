"""Renewal of the keys of attempts, which up to 0.9.0 covered a table's statistics.

Such a key confirms a guess of a forgotten row, and so does every later key, which
covers it. They stand in the manifest and in the ledgers, which an erasure keeps.
"""

import json
from collections.abc import Mapping
from dataclasses import replace
from hashlib import sha256
from typing import Any

from dfl_unlearn.accounting.ledger.entries import START, decode_entry, encode_entry
from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyLedger
from dfl_unlearn.migrations.manifests import REVEALING_KEYS
from dfl_unlearn.rng import RngTree, new_secret
from dfl_unlearn.simulation.folder.manifest_entries import write_manifest
from dfl_unlearn.simulation.folder.run_folder import RunFolder

LEDGER = "ledger.jsonl"
_OF_THE_REQUEST = 8  # the first digits of a key cover only the request's positions


def with_renewed_keys(folder: RunFolder, manifest: Mapping[str, Any]) -> dict[str, Any]:
    """Give the attempts of a locked folder new keys, if theirs may reveal rows.

    The ledgers keep their entries and their ε. After a kill, the folder opens, and
    repeating the call completes it.

    Returns:
        The manifest, as it is now stored.
    """
    if REVEALING_KEYS not in manifest["info"]:
        return dict(manifest)
    applied = [
        {key: x for key, x in past.items() if key != "attempt"}
        for past in manifest["carried_out"]
    ]
    # Without a head, the manifest accepts the ledger before and after its renewal.
    renewed = {**manifest, "carried_out": applied, "ledger": None}
    write_manifest(folder, renewed)
    names = RngTree(0, secret=new_secret() if manifest["noise"] == "secret" else None)
    lines = _renewed_lines(_lines(folder, LEDGER), names)
    folder.write_bytes(LEDGER, b"".join(lines))
    for entry in manifest.get("committed", ()):
        if folder.path(rel := f"{entry['at']}/{LEDGER}").is_file():
            # The last line of a committed attempt names a beginning of the run's.
            ends = [json.loads(line)["seq"] for line in _lines(folder, rel)[-1:]]
            folder.write_bytes(rel, b"".join(lines[seq] for seq in ends))
    info = {key: x for key, x in manifest["info"].items() if key != REVEALING_KEYS}
    head = PrivacyLedger.load(folder.path(LEDGER)).head
    renewed |= {"info": info, "ledger": list(head)}
    write_manifest(folder, renewed)
    return renewed


def _lines(folder: RunFolder, rel: str) -> list[bytes]:
    """Return the complete lines of a ledger."""
    return folder.read_bytes(rel).split(b"\n")[:-1]


def _renewed_lines(lines: list[bytes], names: RngTree) -> list[bytes]:
    """Return the lines of a ledger in which the n-th key is the n-th name."""
    keys, renewed = {"": ""}, []
    old_head = new_head = START
    for seq, line in enumerate(lines):
        entry = decode_entry(line, seq, old_head, LEDGER)
        name = names.keyed_name(str(len(keys)))[: len(entry.key) - _OF_THE_REQUEST]
        key = keys.setdefault(entry.key, entry.key[:_OF_THE_REQUEST] + name)
        release = entry.release_id.replace(entry.key, key)
        new = encode_entry(replace(entry, key=key, release_id=release), seq, new_head)
        renewed.append(new + b"\n")
        old_head, new_head = sha256(line).hexdigest(), sha256(new).hexdigest()
    return renewed
