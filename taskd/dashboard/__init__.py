"""The web dashboard, and a small server for its pages and API requests."""
