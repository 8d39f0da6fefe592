"""Tables of metric values: columns, summaries and export."""
