"""Management commands of the coordination app."""
