"""Small internal modules that any layer may import, and that import no other layer."""
