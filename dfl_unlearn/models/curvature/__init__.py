"""Hessian and Fisher information operators, and solvers that use them."""
