"""Tasks as data: specs, states, arrays, and the queues in which they wait."""
