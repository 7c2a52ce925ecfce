"""OneRoster CSV import: `parse` reads the zip, `plan` compares it with the database, `apply` writes."""
