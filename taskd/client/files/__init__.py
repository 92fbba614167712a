"""The files of tasks on the client's side: finding them, naming their archives, sending and fetching them."""
