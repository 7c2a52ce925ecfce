"""What all API calls share: endpoints and the fast path, parsing, idempotency, limits, paging and the schema."""
