"""A request in the network: participants, delivery, later rounds and influence left."""
