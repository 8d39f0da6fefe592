"""The replay of a committed request, for tests that expect it to be verified."""

from dfl_unlearn.unlearning.storage.replay_committed_requests import (
    compared_replay,
    unverifiable,
)


def replay_request(run, folder, request_id):
    outcome, verified = compared_replay(run, folder, request_id)
    if not verified:
        raise unverifiable(request_id)
    return outcome
