"""Settings of Sphinx; ``make.py`` calls it on the sources that it has gathered."""

from docutils import nodes
from latex2mathml.converter import convert
from site_gallery import drop_progress
from site_links import link_names
from site_reference import drop_private_options
from site_sources import GALLERY

from dfl_unlearn import __version__

project = html_title = "dfl_unlearn"
release = __version__
copyright = "The dfl_unlearn authors, Apache-2.0"

extensions = [
    "myst_parser",
    "sphinx.ext.autodoc",
    "sphinx.ext.napoleon",
    "sphinx.ext.viewcode",
    "sphinx_copybutton",
    "sphinx_gallery.gen_gallery",
]
exclude_patterns = ["examples"]
myst_heading_anchors = 4
smartquotes = False  # would make dashes of --options

add_module_names = False
autodoc_member_order = "bysource"
autodoc_typehints = "description"
autodoc_typehints_description_target = "documented"
autodoc_default_options = {"exclude-members": "set"}  # Matplotlib adds it to figures
napoleon_use_ivar = True
toc_object_entries_show_parents = "hide"

sphinx_gallery_conf = {
    "examples_dirs": "examples",
    "gallery_dirs": GALLERY,
    "filename_pattern": r"^(?!.*pretrained_\w+\.py$).*\.py$",  # those need the hub
    "within_subsection_order": "site_gallery.position",
    "image_scrapers": ("site_gallery.written",),
    "capture_repr": (),  # the page shows what the script prints, and no more
    "thumbnail_size": (600, 400),
    "download_all_examples": False,
    "write_computation_times": False,
    "min_reported_time": float("inf"),
    "show_signature": False,
    "remove_config_comments": True,
}

html_theme = "furo"
html_static_path = ["static"]
html_css_files = ["site.css"]
html_copy_source = False
html_math_renderer = "mathml"
copybutton_exclude = ".linenos, .gp"


def _formula(writer, node):
    """Write MathML, which browsers draw without a script from elsewhere."""
    display = "block" if isinstance(node, nodes.math_block) else "inline"
    for part in node.astext().strip().split("\n\n"):
        aligned = "&" in part and r"\begin" not in part
        latex = rf"\begin{{align*}}{part}\end{{align*}}" if aligned else part
        writer.body.append(convert(latex, display=display))
    raise nodes.SkipNode


def setup(app):
    """Add formulas and links to the reference, and finish the gallery."""
    app.add_html_math_renderer("mathml", (_formula, None), (_formula, None))
    app.connect("source-read", drop_progress)
    app.connect("autodoc-process-signature", drop_private_options)
    app.connect("doctree-read", link_names)
    app.config.html_extra_path = [str(app.srcdir / GALLERY / "_pages")]
