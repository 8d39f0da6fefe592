"""Write the reference from the package: its names, registries and commands."""

import inspect
import re
import textwrap
from pathlib import Path

import dfl_unlearn

# Package -> its modules that are documented as a whole, besides its top-level names.
MODULES = {
    "topology": (),
    "data": ("data.batch", "data.formats.labelled_table"),
    "models": (),
    "accounting": (
        "accounting.rdp",
        "accounting.mechanisms",
        "accounting.calibrate",
        "accounting.bounds.rewind_sensitivity",
    ),
    "engine": (),
    "simulation": (),
    "tracing": ("tracing.exact_influence",),
    "unlearning": (
        "unlearning.single_model.interface",
        "unlearning.single_model.optimizers",
        "unlearning.single_model.workspace",
    ),
    "evaluation": ("evaluation.audits.audit",),
    "reporting": (),
    "experiment": (),
    "flower": (),
    "graph": (
        "graph.datasets",
        "graph.inputs",
        "graph.partition",
        "graph.training",
        "graph.forget",
        "graph.verify",
        "graph.pyg",
    ),
    "language": (
        "language.models",
        "language.text_records",
        "language.texts",
        "language.text_files",
        "language.forget",
        "language.methods.lune",
        "language.multimodal.siu",
        "language.multimodal.loading",
        "language.tiny",
    ),
    "rng": (),
    "errors": ("errors",),
}
# Package -> its modules whose docstring explains a rule; their members are internal.
EXPLANATIONS = {"engine": ("engine.messages.simulated_time",)}
# Classes that inherit their exports, such as ``to_latex``.
TABLES = ("ProtocolComparison", "StreamComparison", "BenchmarkResult")


def write_reference(folder: Path) -> None:
    """Write an index by topic, a page per package, and registries and commands."""
    index = _title("Reference", "=")
    index += "Every name in these tables is imported ``from dfl_unlearn``.\n\n"
    for topic, names in dfl_unlearn._TOPICS.items():
        rows = [(f":py:obj:`~dfl_unlearn.{name}`", _about(name)) for name in names]
        index += _title(topic, "-") + _table(rows)
    pages = {package: _package_page(package) for package in MODULES}
    pages["Registered names"] = _registered()
    pages["Commands"] = _commands()

    folder.mkdir()
    index += _title("Packages", "-") + ".. toctree::\n   :maxdepth: 1\n\n"
    for title, text in pages.items():
        stem = title.lower().replace(" ", "-")
        (folder / f"{stem}.rst").write_text(_title(title, "=") + text, "utf-8")
        index += f"   {stem}\n"
    (folder / "index.rst").write_text(index, "utf-8")


def _package_of(name: str) -> str:
    home = dfl_unlearn._HOMES[name]
    # The registries of protocols and methods lie below the packages that fill them.
    return "unlearning" if home.endswith("_core.unlearners") else home.split(".")[1]


def _package_page(package: str) -> str:
    is_listed = package in MODULES[package]  # its docstring then follows below
    text = "" if is_listed else f".. automodule:: dfl_unlearn.{package}\n\n"
    names = [name for name in dfl_unlearn._HOMES if _package_of(name) == package]
    text += "".join(map(_described, names))
    for module in MODULES[package]:
        text += _title(f"dfl_unlearn.{module}", "-")
        text += f".. automodule:: dfl_unlearn.{module}\n   :members:\n\n"
    for module in EXPLANATIONS.get(package, ()):
        text += _title(f"dfl_unlearn.{module}", "-")
        text += f".. automodule:: dfl_unlearn.{module}\n\n"
    return text


def _about(name: str) -> str:
    value = getattr(dfl_unlearn, name)
    if callable(value):
        return _first_line(value)
    return f"The :ref:`registry of {value.kind} <registered-{value.kind}>`."


def _described(name: str) -> str:
    value = getattr(dfl_unlearn, name)
    if inspect.isclass(value):
        inherited = "   :inherited-members:\n" if name in TABLES else ""
        return f".. autoclass:: dfl_unlearn.{name}\n   :members:\n{inherited}\n"
    if callable(value):
        return f".. autofunction:: dfl_unlearn.{name}\n\n"
    return (
        f".. py:data:: {name}\n   :module: dfl_unlearn\n\n   {_about(name)} "
        f"``{name}.names()`` lists its entries, ``{name}.build(name, **options)`` "
        f"makes one, and ``@{name}.register(name)`` adds yours.\n\n"
    )


def drop_private_options(app, what, name, entry, options, signature, returned):
    """Return a signature without options such as ``_rules``, as Sphinx asks for it."""
    if signature:
        signature = re.sub(r", _\w+=(\(\)|None)", "", signature)
    return signature, returned


def _registered() -> str:
    from dfl_unlearn.cli.commands.list_ import KINDS, load_registry

    text = "Names that function calls, experiment files and commands accept.\n\n"
    for registry in map(load_registry, KINDS):
        entries = {name: registry.get(name) for name in registry.names()}
        text += f".. _registered-{registry.kind}:\n\n" + _title(registry.kind, "-")
        text += _table(
            [
                (f"``{name}``", _first_line(entry) + _options(entry))
                for name, entry in entries.items()
            ]
        )
    return text


def _options(entry: object) -> str:
    options = [
        f"``{option.name}={option.default!r}``"
        if isinstance(option.default, int | float | str)
        else f"``{option.name}``"
        for option in inspect.signature(entry).parameters.values()
        if option.kind is option.KEYWORD_ONLY or option.default is not option.empty
        if not option.name.startswith("_")
    ]
    return f" Options: {', '.join(options)}." if options else ""


def _commands() -> str:
    import click
    from typer.main import get_command

    from dfl_unlearn.cli import app

    text = ""
    for name, command in sorted(get_command(app).commands.items()):
        command.rich_markup_mode = None
        called = f"dfl-unlearn {name}"
        usage = command.get_help(
            click.Context(command, info_name=called, terminal_width=88)
        )
        usage = re.sub(r"\[/?bold]|\\(?=\[)", "", usage)  # markup for terminals
        text += _title(called, "-") + ".. code-block:: text\n\n"
        text += textwrap.indent(usage, "   ") + "\n\n"
    return text


def _first_line(value: object) -> str:
    return (inspect.getdoc(value) or "").partition("\n")[0]


def _title(text: str, line: str) -> str:
    return f"{text}\n{line * len(text)}\n\n"


def _table(rows: list[tuple[str, str]]) -> str:
    cells = "".join(f"   * - {name}\n     - {about}\n" for name, about in rows)
    return f".. list-table::\n   :widths: 1 3\n\n{cells}\n"
