"""A user's own account: password, second factor, and the pages that manage them."""
