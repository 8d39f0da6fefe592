"""GNN explanations, and distances between them, as evidence of unlearning."""
