"""The functions that answer requests, one module for each part of the API."""
