"""The metrics that commands print, such as `loss=0.31`, and their curves (decision 0076)."""
