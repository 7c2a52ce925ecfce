"""A person's own login: the second factor, and the pages on which it is looked after."""
