"""The grid that a server app gets follows Flower's interface."""

from flwr.app import Message, RecordDict

from dfl_unlearn.flower.in_process_grid import LocalGrid


def test_replies_are_pulled_once_by_either_keyword_or_all_together():
    grid = LocalGrid(4, lambda sent: [Message(RecordDict(), reply_to=x) for x in sent])

    def senders(**which):
        return [reply.metadata.src_node_id for reply in grid.pull_messages(**which)]

    with grid.host_server():
        ids = grid.push_messages(Message(RecordDict(), k, "train") for k in range(1, 5))
        assert senders(reply_to_message_ids=[]) == []
        assert senders(reply_to_message_ids=ids[1:2]) == [2]
        assert senders(message_ids=ids[:2]) == [1]
        assert senders() == [3, 4]
