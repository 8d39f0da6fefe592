"""The training record: states and statistics that protocols and plots read."""
