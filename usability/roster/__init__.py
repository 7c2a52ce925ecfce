"""Rosters as OneRoster CSV: `parse` reads a zip, `plan` compares it with the database, `apply` writes."""
