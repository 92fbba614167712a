"""Status reporting for the daemon and the cluster."""
