"""Graph unlearning: GNN node classifiers, unlearning methods and their verification.

Start with ``load_graph``, ``train`` and ``forget``.
"""
