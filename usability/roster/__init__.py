"""OneRoster CSV import: `parse` reads the zip, `planner` compares it with the database, `apply` writes."""
