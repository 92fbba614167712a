"""Client-side file handling: finding, hashing, uploading and fetching the files of tasks."""
