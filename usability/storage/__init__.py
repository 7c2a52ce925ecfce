"""How metrics are laid out in PostgreSQL, with and without TimescaleDB: partitions, rollups and time buckets."""
