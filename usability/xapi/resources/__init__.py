"""The views for the resources under /xapi/."""
