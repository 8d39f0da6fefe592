"""File formats and sizes of figures; importing them does not load Matplotlib."""

from typing import Literal

DPI = 150
Width = Literal["column", "page"] | float
Size = Width | tuple[Width, float]
Format = Literal["png", "svg", "pdf"]
FORMATS: tuple[Format, ...] = ("png", "svg", "pdf")
