"""The Django project: settings, URLs, errors, API keys, health checks and the commands that run it all."""
