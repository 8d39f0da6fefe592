"""Building blocks shared by the certificates of several protocols."""
