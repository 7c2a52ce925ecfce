"""The web process around Django: its server, admission control, request handler, sockets and shutdown."""
