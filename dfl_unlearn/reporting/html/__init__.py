"""Building blocks of the HTML reports: the document and its interactive figures."""
