"""A message log step by step, for comparison with a plain loop."""

from dfl_unlearn.engine.messages.log import Transfer


def events(log):
    """Yield work (peers, samples) and delivered steps (sources, targets, bytes)."""
    for event in log.timeline():
        if isinstance(event, Transfer):
            yield from ((*edges, event.nbytes) for edges in event.delivered_steps())
        else:
            yield event
