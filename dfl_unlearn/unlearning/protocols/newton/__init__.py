"""The Newton/Fisher protocol: a second-order correction with calibrated noise."""
