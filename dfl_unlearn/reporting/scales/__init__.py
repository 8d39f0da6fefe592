"""Ticks, number formats, colours and line widths, for figures and reports alike."""
