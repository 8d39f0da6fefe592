"""Language models at the peers: LoRA adapters, unlearning methods and attacks.

Start with ``tiny.authors`` and ``tiny.trained_model``, or ``loading.load_network``.
Needs the extra ``language``. No method here has a certificate.
"""
