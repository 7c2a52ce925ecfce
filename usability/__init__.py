"""Monitoring of how students get on in education apps, with alerts that tell teachers who needs help."""
