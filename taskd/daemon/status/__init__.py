"""What a daemon reports about itself and the cluster."""
