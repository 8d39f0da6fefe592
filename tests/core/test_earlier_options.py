"""Options and members for stored work keep working, but new users do not meet them."""

import inspect
import re
from dataclasses import dataclass, is_dataclass, replace
from pathlib import Path
from types import SimpleNamespace

import pytest

import dfl_unlearn
from dfl_unlearn import Retrain, Sweep
from dfl_unlearn._core.dataclass_parsing import parse_dataclass_strict
from dfl_unlearn._core.earlier_options import complete_repr, earlier_names
from dfl_unlearn.cli.commands.list_ import KINDS, describe_entries, load_registry
from dfl_unlearn.errors import ConfigError, InvalidArgumentError
from dfl_unlearn.experiment.sweeps.user_code_digest import Digester
from dfl_unlearn.language.models import LanguageModel, LoraModel
from dfl_unlearn.language.texts import Encoder
from dfl_unlearn.registry import required_field_names
from dfl_unlearn.unlearning.attempt_identity import protocol_settings_json
from dfl_unlearn.unlearning.chosen_options import _LAST_RELEASE
from dfl_unlearn.unlearning.contracts import protocols

pytestmark = pytest.mark.long

# It does not use the marks, so that it finds an option that lacks one.
OLD = re.compile(
    r"\b0\.\d+\.0\b|_0_\d|legacy|earlier_(steps|defaults|rules)|\brelease=\d|\bkeyed[=:]"
    r"|by_hand|evaluation_mode|(steps of (an )?earlier|earlier version)",
    re.IGNORECASE,
)
REQUIRED = {Sweep: {"base": {}, "axes": {"training.rounds": [1, 2]}}}
OTHER_VALUES = {"legacy_aggregation": True, "earlier_defaults": True, "release": 7}


@pytest.fixture(scope="module")
def entries():
    """The public and the registered classes and functions."""
    found = [getattr(dfl_unlearn, name) for name in dfl_unlearn.__all__]
    found += [Encoder, LanguageModel, LoraModel]
    for registry in map(load_registry, KINDS):
        found += map(registry.get, registry.names())
    found = [x for x in found if inspect.isclass(x) or inspect.isfunction(x)]
    return [x for x in found if x.__module__.startswith("dfl_unlearn.")]


@pytest.fixture(scope="module")
def defaults(entries):
    """An object of each dataclass that can be built with default settings."""
    found = [kind(**options) for kind, options in REQUIRED.items()]
    for kind in filter(is_dataclass, entries):
        if not (required_field_names(kind) or inspect.isabstract(kind)):
            try:
                found.append(kind())
            except InvalidArgumentError:  # it needs one of several options
                continue
    assert len(found) > 70
    return found


def test_no_repr_at_the_defaults_mentions_an_old_version(defaults):
    assert [text for text in map(repr, defaults) if OLD.search(text)] == []
    assert repr(Retrain()) == "Retrain(coupled=True, seed_offset=0)"


def test_an_option_for_stored_work_shows_at_another_value(defaults):
    shown = set()
    for value in defaults:
        for name in earlier_names(value):
            others = [OTHER_VALUES.get(name)]
            if name == "earlier_steps":
                others = [(step,) for step in _LAST_RELEASE]
            for other in others:
                try:
                    changed = replace(value, **{name: other})
                except InvalidArgumentError:  # a step of another protocol
                    continue
                assert f"{name}={other!r}" in repr(changed)
                shown.add((type(value), name))
    assert shown == {(type(x), name) for x in defaults for name in earlier_names(x)}
    assert len(shown) >= 16


def test_no_docstring_or_signature_for_users_mentions_an_old_version(entries):
    texts = {}
    for entry in entries:
        name, hidden = entry.__qualname__, earlier_names(entry)
        texts[name] = inspect.getdoc(entry) or ""
        if is_dataclass(entry) or inspect.isfunction(entry):
            options = inspect.signature(entry).parameters.keys() - hidden
            texts[f"{name}()"] = " ".join(f"{option}=" for option in options)
        if inspect.isclass(entry):
            for key, member in inspect.getmembers_static(entry):
                is_documented = callable(member) or hasattr(member, "__get__")
                if is_documented and key[0] != "_" and key not in hidden:
                    texts[f"{name}.{key}"] = f"{key} {member.__doc__}"
    assert [name for name, text in texts.items() if OLD.search(text)] == []


def test_every_marked_name_exists_and_is_described(entries):
    page = Path(__file__).parents[2] / "contributing/formats.md"
    described = set(re.findall(r"`(\w+)[`=]", page.read_text("utf-8")))
    for entry in filter(earlier_names, entries):
        existing = {*dir(entry), *inspect.signature(entry).parameters}
        assert earlier_names(entry) <= existing & described, entry


def test_lists_of_options_leave_them_out():
    for kind in ("datasets", "partitions", "protocols", "baselines"):
        for row in describe_entries(load_registry(kind)):
            assert not OLD.search(" ".join(row["fields"])), row["name"]
    with pytest.raises(InvalidArgumentError, match=r"fields are coupled, seed_offset$"):
        protocols.build("retrain", xyz=1)
    with pytest.raises(ConfigError, match=r"Known: coupled, seed_offset$"):
        parse_dataclass_strict(Retrain, {"xyz": 1}, "")
    with pytest.raises(ConfigError, match="Did you mean 'earlier_steps'"):
        parse_dataclass_strict(Retrain, {"earlier_step": []}, "")


def test_digests_and_noise_keys_cover_the_complete_text(monkeypatch):
    """An object of another library counts by its repr, which may contain ours."""
    held = SimpleNamespace(inner=Retrain())
    stored = "namespace(inner=Retrain(coupled=True, seed_offset=0, earlier_steps=()))"
    assert complete_repr(held) == stored
    assert "earlier_steps" not in repr(held)
    assert stored in Digester("", weights=False)._instance_parts(held)

    @dataclass(frozen=True)
    class Wrapper:
        settings: object

    monkeypatch.setattr(
        "dfl_unlearn.unlearning.protocol_json.unlearners.name_of", lambda _: "wrapper"
    )
    assert stored in protocol_settings_json(Wrapper(held))
