"""The REST endpoints under /api/v1/usability/."""
