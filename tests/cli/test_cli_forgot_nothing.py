"""The commands name a protocol that forgot nothing."""

import json

import pytest

from dfl_unlearn import cli

EXPERIMENT = """
name = "a"
topology = { use = "ring", n = 3 }
data = { use = "gaussian-classes", classes = 3, per_class = 30 }
training = { converge = false, rounds = 10 }
forget = [{ kind = "class", class_id = 1 }]
unlearning = [{ use = "at-peer", method = "original" }, { use = "retrain" }]
"""
NOTE = "original forgot almost nothing"


@pytest.mark.long
def test_every_command_names_the_protocol_that_changed_nothing(tmp_path, capsys):
    def output(*words):
        with pytest.raises(SystemExit) as end:
            cli.main([*map(str, words), "--runs", str(tmp_path)])
        assert end.value.code == 0
        return capsys.readouterr()

    file = tmp_path / "a.toml"
    file.write_text(EXPERIMENT)
    out = output("run", file, "--no-report").out
    assert NOTE in out
    assert out.count("forgot almost nothing") == 1
    idle = ("unlearn", "a", "--class", 1, "--protocol", "at-peer", "method=original")
    assert NOTE in output(*idle, "--quiet").err
    assert NOTE in json.loads(output(*idle, "--json").out)["notes"][-1]
    assert output("benchmark", file, "--name", "b", "--jobs", 1).out.count(NOTE) == 1
    sweep = ("sweep", file, "--name", "s", "--jobs", 1, "--seeds", "0,1")
    assert f"Note: {NOTE}" in output(*sweep).out
    for case in json.loads(output(*sweep, "--json").out)["cases"]:
        assert NOTE in case["notes"][-1]
