"""Management commands of the usability app."""
