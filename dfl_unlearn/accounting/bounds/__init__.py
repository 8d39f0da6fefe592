"""Privacy and utility bounds for gossip, token walks and entire training runs."""
