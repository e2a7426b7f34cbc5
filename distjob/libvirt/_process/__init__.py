"""Coexist with the program: its signals, garbage collector, event loops and connections."""
