"""Vision-language models: unlearning a visual concept from a single image.

Start with ``tiny.trained_model`` and ``Siu``. Needs the extra ``language``.
"""
