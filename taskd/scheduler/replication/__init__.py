"""How the rows of the leader reach its standbys."""
