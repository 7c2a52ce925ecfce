"""A user's own account: sign-in, password, second factor, and the pages that manage them."""
