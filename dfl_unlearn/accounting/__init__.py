"""Privacy accountant, ledger and certificates.

This package depends on neither the peers' models nor the engine. It takes numbers,
arrays and mechanisms, so it can be read, tested and verified in isolation.

Read ``rdp.py`` first. It is the accountant for Rényi differential privacy (RDP), and
its docstring has an example. The other files follow the path from noise to a guarantee:

* ``mechanisms.py`` describes a noisy release. ``gaussian.py`` and
  ``sampled_gaussian.py`` compute its privacy cost without and with subsampling, and
  ``rdp_conversion.py`` converts an RDP curve to epsilon and delta.
* ``calibrate.py`` solves the inverse problem: it finds the noise for a given epsilon.
* ``ledger/privacy_ledger.py`` records the releases of a run, composes their costs and
  enforces the privacy budget.
* ``certified_release.py`` is how a protocol publishes a value. It charges the ledger
  and adds noise from ``noise``.
* ``certificate.py`` states the resulting guarantee and its assumptions.

``bounds`` has the analyses of particular algorithms, such as gossip and token walks.
"""
