"""taskd as a systemd service: its units, and how to install them."""
