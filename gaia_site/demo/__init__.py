"""The demo: users, classes and keys, agents doing small real tasks, and a class labelled as simulated."""
