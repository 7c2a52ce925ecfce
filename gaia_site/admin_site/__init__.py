"""The admin site, and the base classes that the admin pages of both halves share."""
