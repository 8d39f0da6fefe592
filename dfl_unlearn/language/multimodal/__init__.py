"""Vision-language models: unlearning a visual concept from a single image.

Start with ``Siu``, and ``loading.load_visual_network`` or ``tiny.trained_model``. Needs
the extra ``language``.
"""
