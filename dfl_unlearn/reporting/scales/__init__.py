"""Ticks, number formats, colours and graph layouts, for figures and reports alike."""
