"""How agents connect to GAIA: the standalone command-line client and the MCP server."""
