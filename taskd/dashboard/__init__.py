"""The dashboard: pages for the browser, and a small server for these pages and the API."""
