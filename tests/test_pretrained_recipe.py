"""The recipe that needs the model hub does what its text says."""

import re
import subprocess
import sys
from os import environ
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]


@pytest.mark.slow
@pytest.mark.data
def test_distilbert_with_lora_gives_its_own_logits_learns_and_forgets(tmp_path):
    pytest.importorskip("peft", reason="needs peft: pip install '.[language]'")
    from huggingface_hub import hf_hub_download

    name = "distilbert/distilbert-base-uncased"
    try:
        for file in ("config.json", "tokenizer.json", "model.safetensors"):
            hf_hub_download(name, file)
    except OSError as error:
        pytest.skip(f"needs {name}, which cannot be loaded: {error}")
    done = subprocess.run(
        [sys.executable, ROOT / "examples" / "pretrained_text_classifier.py"],
        env={**environ, "PYTHONPATH": str(ROOT)},
        cwd=tmp_path,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr

    def percentages(stage):
        """Return the accuracy on all topics, and on sport, food and medicine."""
        line = re.search(rf"^{stage}: .*", done.stdout, re.MULTILINE)[0]
        return [int(share) for share in re.findall(r"(\d+)%", line)]

    assert float(re.search(r"logit difference: (\S+)", done.stdout)[1]) < 1e-5
    assert percentages("untrained")[0] < 50
    assert min(percentages("trained")) > 80
    _, sport, food, medicine = percentages("unlearned")
    assert min(sport, food) > 80
    assert medicine < 10
