"""The teacher portal: server-rendered pages, and the HTML fragments that keep them up to date."""
