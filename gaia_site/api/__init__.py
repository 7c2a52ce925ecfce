"""What all API calls share: the endpoint base class, parsers, URL routing, schema and documentation."""
