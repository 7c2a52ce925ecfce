"""The rules. Each decides one command: it either rejects it, or yields events and returns a result."""
