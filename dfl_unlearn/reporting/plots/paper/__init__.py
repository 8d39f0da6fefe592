"""Infrastructure for publication-quality figures: sizes, fonts, layout and files."""
