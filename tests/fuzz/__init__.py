"""A protocol fuzzer that mutates real messages: `make fuzz N=1000000`."""
