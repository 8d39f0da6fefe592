"""Messages between peers, the message log and simulated communication time."""
