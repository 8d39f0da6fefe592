"""Training rounds in memory: configuration, kernels, trainers and backends.

Read ``trainers/d_sgd.py`` first. It is the default algorithm, and shows that a round
consists of local steps and an average with the neighbours. Then follow a run from the
outside in:

* ``config.py`` defines the settings, and ``state.py`` the models of all peers, which
  are the rows of one matrix.
* ``training/loop.py`` runs the rounds on a *backend*, the object that holds this state.
  The simplest backend is ``rounds/inline_backend.py``. Between the rounds,
  ``training/monitor.py`` times, scores and saves the training.
* ``rounds/shard.py`` executes one round. It takes the local steps with
  ``rounds/local_training.py``, and gossips with ``rounds/gossip_averaging.py``.
* ``trained_run.py`` defines the result, which every unlearning protocol takes.

The other folders can wait until you need them. ``kernels`` has the implementations of
the local steps, ``events`` asynchronous training, ``failures`` faults and Byzantine
peers, and ``ray`` the backend for several processes. ``messages`` carries and counts
messages, ``scoring`` evaluates the models, and ``record`` stores what protocols need to
know about training.
"""
