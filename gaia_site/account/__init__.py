"""A person's own login: password and second factor, and the pages on which they are looked after."""
