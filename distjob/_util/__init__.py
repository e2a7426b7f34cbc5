"""Small internal modules that any layer may import."""
